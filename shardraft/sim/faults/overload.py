"""Overload: the CPUs of all hosts become slow, and new clients offer more calls than the hosts can serve."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from shardraft.sim.workloads.flood import CALLS, Flood
from shardraft.sim.world import World

if TYPE_CHECKING:
    from shardraft.sim.faults.schedule import Faults

_STEP_US: Final = (300, 1_500)
_DURATION_US: Final = (1_000_000, 4_000_000)
_ROUTERS: Final = 6
_TIMEOUTS_US: Final = (100_000, 300_000, 500_000)
_STEPS_PER_CALL: Final = 3
"""A call starts whenever a host could do this many steps. Most calls take over twenty."""


def slow_down_cpus(world: World, step_us: int) -> None:
    """Make each step of a turn (``sim.turn_cost``) take ``step_us`` in every process. 0 ends this."""
    for process in world.processes.values():
        process.step_us = step_us


class OverloadFaults:
    """One overload at a time. The clients of the workload continue, so their guarantees are checked under it."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._until_us = 0
        self._flood: Flood | None = None
        self.kinds: list[Callable[[], bool | None]] = [self._overload]

    def _overload(self) -> bool:
        world, random = self._faults.world, self._faults.random
        if self._until_us:
            return False
        step_us, self._until_us = random.randrange(*_STEP_US), world.agenda.now_us + random.randrange(*_DURATION_US)
        if self._flood is None:
            self._flood = Flood(world, Random(random.getrandbits(64)), _ROUTERS, CALLS, 0)
        self._flood.timeout_us = random.choice(_TIMEOUTS_US)
        world.record(f"overload, with steps of {step_us} us and timeouts of {self._flood.timeout_us // 1000} ms")
        slow_down_cpus(world, step_us)
        self._flood.offer(1e6 / (_STEPS_PER_CALL * step_us), self._goes_on)
        return True

    def _goes_on(self) -> bool:
        world = self._faults.world
        if self._faults.is_running and world.agenda.now_us < self._until_us:
            return True
        world.record("the overload ends")
        slow_down_cpus(world, 0)
        self._until_us = 0
        return False
