"""The host's monotonic clock, which keeps running while the machine is suspended."""

from __future__ import annotations

from typing import Final

from shardraft.platform import clock

_NOW_US: Final = clock.now_us
"""A local alias, because compiled code looks up its own module's names faster than another module's."""


def now_us() -> int:
    """Return monotonic time in microseconds. Values are comparable only within one boot, and are never sent."""
    return _NOW_US()
