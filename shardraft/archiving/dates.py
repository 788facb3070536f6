"""Reads and prints dates, which are Unix times in microseconds."""

from __future__ import annotations

import time
from datetime import UTC, datetime, timedelta
from typing import Final

EPOCH: Final = datetime.fromtimestamp(0, UTC)
MICROSECOND: Final = timedelta(microseconds=1)


def wall_us() -> int:
    return time.time_ns() // 1000


def format_time(time_us: int) -> str:
    """Return the local time with its zone. It is exact, so that ``--at`` can separate changes in one millisecond."""
    return (EPOCH + time_us * MICROSECOND).astimezone().isoformat(timespec="microseconds")
