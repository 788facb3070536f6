"""A host that gets a tenth of a core, and the checks that it hands its leaderships over and gets them back.

Other faults may prevent a handover. So it is required during the fault only in worlds that have no other kind, and
once more in every world with this kind, after healing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.throttling.detector import GOOD_WINDOWS_MAX, SAMPLE_INTERVAL_US, WINDOW_SAMPLES
from shardraft.shards.marks import MarkKind
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.faults.disks import Schedule
from shardraft.sim.process import Process
from shardraft.sim.world import World
from shardraft.types import HostId, ShardId

KIND: Final = "throttle host"
HANDOVER_US_MAX: Final = 40_000_000
_PERIOD_US: Final = 100_000
_PAUSE_US: Final = 90_000
_LASTS_US: Final = (5_000_000, 60_000_000)
_STAYS_US: Final = 12_000_000
"""How long the leaderships must stay away: over twice the default of ``preferred_after_ms``."""
_RECOVERY_US_MAX: Final = (GOOD_WINDOWS_MAX + 4) * WINDOW_SAMPLES * 2 * SAMPLE_INTERVAL_US
_STEP_US: Final = 100_000


class Throttle:
    """Pauses ``process`` for nine tenths of each period until ``end``, also after it restarts."""

    def __init__(self, world: World, process: Process) -> None:
        self.process = process
        self.is_active = True
        self._world = world
        for each in world.processes.values():
            each.detect_throttling()
        world.record(f"{process.node} is throttled")
        self._pause()

    def _pause(self) -> None:
        if self.is_active:
            self.process.pause(_PAUSE_US)
            self._world.agenda.after(_PERIOD_US, self._pause)

    def end(self) -> None:
        if self.is_active:
            self.is_active = False
            self._world.record(f"{self.process.node} is no longer throttled")


class ThrottlingFaults:
    """Throttles one host at a time."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._world = schedule.world
        self._throttle: Throttle | None = None
        self._ever_throttled: set[HostId] = set()
        self.kinds: tuple[Callable[[], bool | None], ...] = (self._throttle_host,)

    def _throttle_host(self) -> bool:
        if self._throttle is not None and self._throttle.is_active:
            return False
        world, schedule = self._world, self._schedule
        throttle = self._throttle = Throttle(world, schedule.random.choice(world.voters()))
        self._ever_throttled.add(throttle.process.node)
        lasts_us = schedule.random.randrange(*_LASTS_US)
        schedule.later((lasts_us, lasts_us + 1), lambda: self._end(throttle, lasts_us))
        return True

    def _end(self, throttle: Throttle, lasted_us: int) -> None:
        throttle.end()
        if self._world.options.kinds != (KIND,):
            return
        if lasted_us >= HANDOVER_US_MAX:
            if kept := self._kept(throttle.process):
                raise SimulationFailure(f"the throttled host {throttle.process.node} still leads the shards {kept}")
            self._world.count("handovers")
        if blamed := [each.node for each in self._reported() if each.node not in self._ever_throttled]:
            raise SimulationFailure(f"{blamed} report throttling without a cause")

    def stop(self) -> None:
        if self._throttle is not None:
            self._throttle.end()

    def require_handover(self) -> None:
        """After healing: throttle a leader's host, and require a lasting handover and a recovery."""
        world = self._world
        if self._throttle is None:
            return
        self._await(lambda: not self._reported(), _RECOVERY_US_MAX, "a host that has recovered reports throttling")
        process = max(world.voters(), key=lambda each: len(self._kept(each)))
        if not self._kept(process):
            return
        throttle = Throttle(world, process)
        self._await(lambda: not self._kept(process), HANDOVER_US_MAX, f"the throttled host {process.node} still leads")
        until_us = world.agenda.now_us + _STAYS_US
        while world.agenda.now_us < until_us:
            world.run_until(world.agenda.now_us + _STEP_US)
            if self._reported() and (kept := self._kept(process)):
                raise world.failure(f"the shards {kept} have returned to the throttled host {process.node}")
        throttle.end()
        self._await(lambda: not self._reported(), _RECOVERY_US_MAX, f"host {process.node} has not recovered")
        world.count("handovers")

    def _await(self, condition: Callable[[], bool], wait_us_max: int, problem: str) -> None:
        world = self._world
        deadline_us = world.agenda.now_us + wait_us_max
        while not condition():
            if world.agenda.now_us >= deadline_us:
                raise world.failure(f"{problem} after {wait_us_max // 1_000_000} s")
            world.run_until(world.agenda.now_us + _STEP_US)

    def _reported(self) -> list[Process]:
        processes = self._world.processes.values()
        return [each for each in processes if each.host is not None and each.host.throttling.is_throttled]

    def _kept(self, process: Process) -> list[ShardId]:
        """Return the shards that ``process`` leads although another voter could take over."""
        host = process.host
        if host is None:
            return []
        marks = host.addresses.as_of(process.clock.now_us()).marks
        unfit = {mark.host for mark in marks if mark.value and mark.kind in (MarkKind.DRAIN, MarkKind.AWAY)}
        unfit |= {process.node, *(each.node for each in self._reported())}
        able = {each.node for each in self._world.voters() if each.is_up and each.node not in unfit}
        rafts = [host.voters[shard].raft for shard in host.leads()]
        return [raft.shard for raft in rafts if able.intersection(map(raft.host_of, raft.membership.voters))]
