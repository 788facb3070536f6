"""Overload: the CPUs of all hosts become slow, and new clients offer more calls than the hosts can serve."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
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


class Overloading:
    """Overloads a world. The clients of the workload continue, so their guarantees are checked under it."""

    def __init__(self, world: World) -> None:
        self.is_running = False
        self._world = world
        self._flood: Flood | None = None

    def start(self, random: Random, goes_on: Callable[[], bool]) -> None:
        """Begin an overload that lasts for as long as ``goes_on`` returns True."""
        world, step_us = self._world, random.randrange(*_STEP_US)
        if self._flood is None:
            self._flood = Flood(world, Random(random.getrandbits(64)), _ROUTERS, CALLS, 0)
        self._flood.timeout_us, self.is_running = random.choice(_TIMEOUTS_US), True
        world.record(f"overload, with steps of {step_us} us and timeouts of {self._flood.timeout_us // 1000} ms")
        slow_down_cpus(world, step_us)
        self._flood.offer(1e6 / (_STEPS_PER_CALL * step_us), partial(self._continue_or_end, goes_on))

    def _continue_or_end(self, goes_on: Callable[[], bool]) -> bool:
        if not goes_on():
            self._world.record("the overload ends")
            slow_down_cpus(self._world, 0)
            self.is_running = False
        return self.is_running


class OverloadFaults:
    """One overload at a time."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._overloading = Overloading(faults.world)
        self.kinds: list[Callable[[], bool | None]] = [self._overload]

    def _overload(self) -> bool:
        faults, agenda = self._faults, self._faults.world.agenda
        if self._overloading.is_running:
            return False
        until_us = agenda.now_us + faults.random.randrange(*_DURATION_US)
        self._overloading.start(faults.random, lambda: faults.is_running and agenda.now_us < until_us)
        return True
