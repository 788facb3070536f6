"""Checks that every call of a router ends by its deadline.

The calls are recorded where they are made, because a call that the core has lost is in none of its queues.
"""

from __future__ import annotations

from typing import Final

from shardraft.sim.clock import Agenda, DriftingClock
from shardraft.sim.failure import SimulationFailure
from shardraft.types import NEVER_US
from shardraft_router.core.calls import Call
from shardraft_router.core.tasks import CoreTasks, Steps

GRACE_US: Final = 1_000
"""A call may end this long after its deadline, because the core may need several wakeups to end it."""


def overdue(what: str) -> SimulationFailure:
    return SimulationFailure(f"{what} has outlived its deadline")


class Deadlines:
    """The calls of one client. The check has its own timers, and draws no random numbers."""

    def __init__(self, agenda: Agenda, clock: DriftingClock) -> None:
        self.clock = clock
        self.count = 0
        """The number of calls that were recorded."""
        self._agenda = agenda
        self._calls: dict[Call, None] = {}

    def record(self, call: Call) -> None:
        """Require that ``call`` is completed or cancelled by its deadline."""
        if call.done or call.deadline_us >= NEVER_US or call in self._calls:
            return
        self.count += 1
        self._calls[call] = None
        due_us = max(self.clock.world_us(call.deadline_us), self._agenda.now_us)
        self._agenda.at(due_us + GRACE_US, self._check, call)

    def record_tasks(self, tasks: CoreTasks) -> None:
        """From now on, record each call that a new task waits for. That includes the core's own tasks."""
        for task in tasks.ready:
            if task.waiter is None:
                task.waiter, task.steps = self, self._recording(tasks, task.steps)

    def _recording(self, tasks: CoreTasks, steps: Steps) -> Steps:
        # A task that these steps spawn starts in the same flush, before the client could see it.
        for call in steps:
            self.record(call)
            self.record_tasks(tasks)
            yield call
        self.record_tasks(tasks)

    def unfinished(self) -> list[Call]:
        """Return the recorded calls that wait for a host. Timers are left out."""
        return [call for call in self._calls if not call.done and type(call) is not Call]

    def forget(self) -> None:
        """Require nothing of the recorded calls, because their process was killed."""
        self._calls.clear()

    def _check(self, call: Call) -> None:
        if call in self._calls:
            del self._calls[call]
            if not call.done:
                raise overdue(f"a call ({type(call).__name__})")
