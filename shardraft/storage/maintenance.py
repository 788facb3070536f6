"""Schedules the background work of the state thread: merging the last runs, and the daily scrub.

Under load, the scrub takes a sixteenth of the thread's time, or up to half if it would otherwise need more than
12 hours. If the state is larger than memory, the scrub evicts some pages from the cache.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

IDLE_SECONDS: Final = 60.0
"""A host counts as idle after this long without a large flush. Work that had nothing to do is retried this often.

This is longer than applied state stays unflushed by default (``flush_age_ms_max``).
"""
PAUSES_PER_STEP: Final = 15
"""Ratio of the pause after a step to the step's duration. The pause leaves the CPU and the disk to other work."""
PAUSES_PER_LATE_STEP: Final = 1
"""The same ratio for a scrub that is behind its schedule."""
CATCH_UP_SECONDS_MAX: Final = 2.0
"""If flushes have delayed the scrub, it skips pauses of up to this long in total.

Otherwise a host that flushes continuously would scrub only one step per flush.
"""


class Maintenance:
    """Used only on the state thread.

    ``merge`` and ``scrub`` each do one short step, and return whether more remains. ``clock`` returns seconds.
    """

    def __init__(
        self,
        merge: Callable[[], bool],
        scrub: Callable[[], bool],
        is_scrub_late: Callable[[], bool],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._merge = merge
        self._scrub = scrub
        self._is_scrub_late = is_scrub_late
        self._clock = clock
        self._merge_due = self._scrub_due = clock() + IDLE_SECONDS

    def postpone_merge(self) -> None:
        """Record a large write. While those continue, merging many runs at once costs less than merging each."""
        self._merge_due = self._clock() + IDLE_SECONDS

    def step(self) -> float:
        """Do a step of each kind of work that is due, and return the seconds until the next step is due."""
        if self._clock() >= self._merge_due:
            self._merge_due = self._clock() + self._run(self._merge, PAUSES_PER_STEP)
        if self._clock() >= self._scrub_due:
            self._scrub_due = max(self._scrub_due, self._clock() - CATCH_UP_SECONDS_MAX)
            pauses = PAUSES_PER_LATE_STEP if self._is_scrub_late() else PAUSES_PER_STEP
            self._scrub_due += self._run(self._scrub, pauses)
        return max(0.0, min(self._merge_due, self._scrub_due) - self._clock())

    def _run(self, work: Callable[[], bool], pauses: int) -> float:
        """Do one step of ``work``, and return the seconds from its start to the start of the next step."""
        begun = self._clock()
        return (1 + pauses) * (self._clock() - begun) if work() else IDLE_SECONDS
