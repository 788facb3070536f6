"""Pauses in the work of disk threads: of a flush, so that the log gets the disk; of a copy, so that the loop runs."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

from shardraft.platform.clock import other_thread_cpu_seconds

PAUSE_SECONDS_MAX: Final = 0.02
"""A pause is as long as the transaction before it took, and no longer than this."""
SHARE_OF_IDLE_TIME: Final = 0.5
"""Pauses of one flush may take so much of the time in which nothing was flushed lately."""
SNAPSHOT_PAUSE_SECONDS_MAX: Final = 0.05
SNAPSHOT_PAUSES_PER_WORK: Final = 6
"""Beside a busy loop a copy pauses so many times as long as it worked, and no longer than this at a time."""


class Pace:
    """How long to pause, for one thread that flushes now and then. ``clock`` and ``sleep`` are in seconds.

    A flush that follows the one before closely never pauses: writes that fill memory faster than the disk takes them
    would wait for it (``host.flushing``).
    """

    def __init__(
        self, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._flush_begun: float | None = None
        self._transaction_begun: float | None = None
        self._work_seconds = 0.0
        """What the transactions of this flush took, pauses not counted."""
        self._left_seconds = 0.0
        """What its pauses may still take."""
        self.is_pressed = False
        """Since the flush before began there was more work than rest."""

    def begin_flush(self) -> None:
        """The next flush begins."""
        now = self._clock()
        self._left_seconds = 0.0
        if self._flush_begun is not None:
            idle_seconds = now - self._flush_begun - self._work_seconds
            self._left_seconds = SHARE_OF_IDLE_TIME * idle_seconds
            self.is_pressed = idle_seconds < self._work_seconds
        self._flush_begun = now
        self._transaction_begun = None
        self._work_seconds = 0.0

    def begin_transaction(self) -> None:
        """Pause, if another transaction of this flush came before."""
        now = self._clock()
        if self._transaction_begun is not None:
            took = now - self._transaction_begun
            self._work_seconds += took
            pause = min(took, PAUSE_SECONDS_MAX, self._left_seconds)
            if pause > 0:
                self._left_seconds -= pause
                self._sleep(pause)
                now = self._clock()
        self._transaction_begun = now


def loop_seconds() -> float:
    """The processor time of the main thread, which runs the loop; none where that is who asks."""
    main = threading.main_thread()
    if main is threading.current_thread() or main.ident is None:
        return 0.0
    return other_thread_cpu_seconds(main.ident)


class LoopPace:
    """Lets a thread that makes, stores or deletes a copy give way to the loop, which needs the same interpreter.

    Bytes say little of what that costs: a megabyte of small keys takes ten times as long as one of large values. So a
    pause follows the processor time of the work, or of the loop meanwhile if that is less: an idle host does not wait.
    """

    def __init__(
        self,
        own_seconds: Callable[[], float] = time.thread_time,
        others_seconds: Callable[[], float] = loop_seconds,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._own_seconds = own_seconds
        self._others_seconds = others_seconds
        self._sleep = sleep
        self._own = self._others = 0.0

    def give_way(self) -> None:
        """A piece of work is done."""
        own, others = self._own_seconds(), self._others_seconds()
        pause = SNAPSHOT_PAUSES_PER_WORK * min(own - self._own, others - self._others)
        self._own, self._others = own, others
        if pause > 0:
            self._sleep(min(pause, SNAPSHOT_PAUSE_SECONDS_MAX))
