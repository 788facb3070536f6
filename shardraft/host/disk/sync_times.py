"""How long this host's log syncs take: the warning of a slow disk, and the allowance that tells slow from stuck."""

from __future__ import annotations

from typing import Final

SLOW_SYNC_US: Final = 100_000
"""A disk is slow if the median of its latest syncs is at least this."""
SLOW_FOR_US: Final = 10_000_000
"""A disk is reported only if its slow syncs span this time. The syncs that one pause has delayed all end together."""
SYNC_MEMORY_US: Final = 60_000_000
"""The sync time is unknown after this long without a sync."""
WORKING_SYNC_US_MAX: Final = 3_000_000
"""A disk that needs longer for a sync is stalled rather than slow."""
_SYNCS: Final = 5
_TIMER_DELAYS: Final = 8
"""A sync can seem longer by this many timer delays, because both the writer and the main loop must get to run."""


class SyncTimes:
    """The durations of the latest log syncs."""

    __slots__ = ("_durations_us", "_last_slow_us", "_last_sync_us", "_slow_since_us", "_working_us")

    def __init__(self) -> None:
        self._durations_us: list[int] = []
        """Up to ``_SYNCS`` durations, oldest first."""
        self._last_sync_us = -SYNC_MEMORY_US
        self._slow_since_us: int | None = None
        """Since when the median has been slow, or None if it is not."""
        self._last_slow_us = 0
        self._working_us = 0
        """The latest duration up to ``WORKING_SYNC_US_MAX``. A longer one may include the wait for other syncs."""

    def record(self, took_us: int, now_us: int) -> None:
        if now_us - self._last_sync_us >= SYNC_MEMORY_US:
            self._durations_us.clear()
            self._slow_since_us, self._working_us = None, 0
        self._durations_us.append(took_us)
        if len(self._durations_us) > _SYNCS:
            del self._durations_us[0]
        self._last_sync_us = now_us
        if took_us <= WORKING_SYNC_US_MAX:
            self._working_us = took_us
        if took_us >= SLOW_SYNC_US:
            self._last_slow_us = now_us
        elif self._slow_since_us is None:
            return
        if self._median_us() < SLOW_SYNC_US:
            self._slow_since_us = None
        elif self._slow_since_us is None:
            self._slow_since_us = now_us

    def allowance_us(self, syncs: int, now_us: int) -> int:
        """Return the time that ``syncs`` consecutive syncs take on this disk, if it is slow but works; otherwise 0."""
        is_known = now_us - self._last_sync_us < SYNC_MEMORY_US
        return syncs * self._working_us if is_known and self._working_us >= SLOW_SYNC_US else 0

    def exceed(self, limit_us: int, now_us: int) -> bool:
        """Returns whether the latest sync, or the median, is known to be longer than ``limit_us``."""
        is_known = now_us - self._last_sync_us < SYNC_MEMORY_US
        return is_known and max(self._durations_us[-1], self._median_us()) > limit_us

    def agree_on(self, limit_us: int) -> bool:
        """Returns whether the latest sync and the median are on the same side of ``limit_us``. Needs a known sync."""
        return (self._durations_us[-1] > limit_us) == (self._median_us() > limit_us)

    def idle_us(self, now_us: int) -> int:
        """Return the time since the latest sync ended."""
        return now_us - self._last_sync_us

    def gauges(self, timer_delay_us: int, now_us: int) -> dict[str, int]:
        """Return the gauges for a status reply. ``timer_delay_us`` keeps a late main loop from blaming the disk."""
        if now_us - self._last_sync_us >= SYNC_MEMORY_US:
            return {}
        median_us, since_us = self._median_us(), self._slow_since_us
        has_lasted = since_us is not None and self._last_slow_us - since_us >= SLOW_FOR_US
        is_slow = has_lasted and median_us >= SLOW_SYNC_US + _TIMER_DELAYS * timer_delay_us
        return {"disk_slow": int(is_slow), "process_recent_sync_us": median_us}

    def _median_us(self) -> int:
        return sorted(self._durations_us)[(len(self._durations_us) - 1) // 2]
