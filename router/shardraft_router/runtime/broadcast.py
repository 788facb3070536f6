"""Wakes any number of tasks or threads that wait for a change in memory."""

from __future__ import annotations

from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.types import NEVER_US
from shardraft_router.core.arguments import Duration, seconds_of
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import Driver
from shardraft_router.runtime.waiting import Signal

_WAIT_US_MAX: Final = 1_000_000
"""The longest single wait. A closing router wakes only the callers of calls, so other waiters must check for it."""


class Broadcast:
    """The waiters for one kind of change. They take no call slots, so idle workers do not hold up other calls."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._signals: dict[Signal, None] = {}

    def notify(self) -> None:
        for signal in self._signals:
            signal.set()

    async def wait(self, deadline_us: int) -> None:
        """Wait for ``notify`` or the deadline. It may return earlier, so the caller must check its condition again."""
        self._driver.begin(None)  # Raises if the router is closed, or belongs to another event loop or process.
        signal = self._driver.signal()
        self._signals[signal] = None
        try:
            await self._driver.wait_until(signal, min(deadline_us, now_us() + _WAIT_US_MAX))
        finally:
            del self._signals[signal]


def wait_deadline_us(timeout_seconds: Duration | None) -> int:
    """Return the deadline of a wait that starts now. None means no limit."""
    if timeout_seconds is None:
        return NEVER_US
    seconds = seconds_of(timeout_seconds, "timeout_seconds")
    if not seconds >= 0:
        raise InvalidArgument(f"timeout_seconds must be None or at least 0, not {seconds:g}")
    return round(min(now_us() + seconds * 1e6, NEVER_US))
