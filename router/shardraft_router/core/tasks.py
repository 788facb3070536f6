"""Multi-step background work inside the core, written as generators that yield the calls they wait for."""

from __future__ import annotations

from collections.abc import Generator
from heapq import heappop, heappush
from typing import Final, TypeAlias

from shardraft.errors import Unavailable
from shardraft_router.core.calls import Call, Group
from shardraft_router.core.exchange import Exchange

Steps: TypeAlias = Generator[Call, None, None]


class CoreTask(Group):
    """A running generator, which yields the calls that it waits for.

    The task sets itself as the ``group`` of such a call. The call's completion then resumes the task, and is not
    reported to the driver.
    """

    __slots__ = ("_ready", "steps")

    def __init__(self, steps: Steps, ready: list[CoreTask]) -> None:
        super().__init__(0)
        self.steps = steps
        self._ready = ready

    def part_done(self, part: Call) -> bool:
        self._ready.append(self)
        return False


class CoreTasks:
    """Runs the tasks of one core at the start of each flush."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._sleeping: list[tuple[int, int, Call]] = []
        self._serial = 0
        self.ready: list[CoreTask] = []
        self.count = 0
        """The number of unfinished tasks."""
        self.now_us = 0
        """The time of the latest ``run``, which tasks use as the current time."""

    def spawn(self, steps: Steps) -> None:
        """Start ``steps`` as a task in the next flush."""
        self.count += 1
        self.ready.append(CoreTask(steps, self.ready))

    def sleep(self, duration_us: int) -> Call:
        """Return a call that a task can yield to sleep for ``duration_us``."""
        return self.timer(self.now_us + duration_us)

    def timer(self, deadline_us: int) -> Call:
        """Return a call that completes at ``deadline_us``, or earlier through ``wake``.

        Timers fire only while a task exists.
        """
        call = Call(deadline_us)
        self._serial += 1
        heappush(self._sleeping, (call.deadline_us, self._serial, call))
        return call

    def wake(self, call: Call) -> None:
        self._exchange.complete(call)

    def close(self) -> None:
        """Fail the pending timers that a caller, rather than a task, waits for, because the router is closing."""
        for _, _, call in self._sleeping:
            if call.group is None:
                self._exchange.fail(
                    call, Unavailable("the Router was closed", applied="unknown" if call.sent else "no")
                )

    def conflict_wait_us(self, conflicts: int) -> int:
        """Return the wait after this many consecutive ``conflicts``.

        It is fully jittered, to desynchronize competing clients.
        """
        return self._exchange.random.randint(0, self._exchange.back_off_us(conflicts)) + 1

    def run(self, now_us: int) -> None:
        self.now_us = now_us
        sleeping = self._sleeping
        while sleeping and sleeping[0][0] <= now_us:
            self._exchange.complete(heappop(sleeping)[2])
        while self.ready:
            ready = list(self.ready)
            self.ready.clear()
            for task in ready:
                self._resume(task)
        # Drop timers that were woken early, so that they do not wake the router needlessly.
        while sleeping and sleeping[0][2].done:
            heappop(sleeping)
        if sleeping:
            self._exchange.wake_at(sleeping[0][0])

    def _resume(self, task: CoreTask) -> None:
        for call in task.steps:
            if not call.done:
                call.group = task
                return
        # A compiled generator keeps its variables after its end, and the calls among them refer to the task.
        task.steps = _NO_STEPS
        self.count -= 1


def _no_steps() -> Steps:
    calls: list[Call] = []
    yield from calls


_NO_STEPS: Final = _no_steps()
"""The steps of all finished tasks. Nothing resumes them."""
