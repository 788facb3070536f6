"""The host's monotonic clock, which keeps running while the machine is suspended."""

from __future__ import annotations

from typing import Final

from shardraft.platform.clock import now_ns

_NANOSECONDS: Final = now_ns
"""A local alias, because compiled code looks up its own module's names faster than another module's."""


def now_us() -> int:
    """Return monotonic time in microseconds. Values are comparable only within one boot, and are never sent."""
    nanoseconds: int = _NANOSECONDS()
    return nanoseconds // 1000
