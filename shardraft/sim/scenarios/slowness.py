"""The progress check of ``--slowness``: other faults heal, the slowness stays, and calls must still complete."""

from __future__ import annotations

from random import Random
from typing import Final

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.raft.commit_timer import MEMORY_US
from shardraft.requests import Consistency
from shardraft.sim.faults.disks import SLOW_SYNCS_US
from shardraft.sim.faults.overload import Overloading
from shardraft.sim.faults.throttling import Throttle
from shardraft.sim.world import World
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import Call
from shardraft_router.core.overload import PAUSE_US_MAX

FAILOVER_SYNCS_MAX: Final = 15
"""After a leader's crash, writes resume within this many sync times (docs/troubleshooting/slowness.md)."""
SETTLING_SYNCS_MAX: Final = 60
"""After arbitrary faults, a shard may also need snapshots, whose small simulated chunks take a sync each."""
_FILLING_US: Final = 2_000_000
_FAST_WRITES: Final = 3
_STEP_US: Final = 50_000


class SlowEnding:
    """Requires progress on slow disks, often beside a throttled host: after healing, and after a leader's crash.

    Each bound is ``recovery_us``, which holds without slowness, plus a number of sync times.
    """

    def __init__(self, world: World, recovery_us: int) -> None:
        self.calls = 0
        """The number of calls that completed within their bound."""
        self._world = world
        self._recovery_us = recovery_us
        self._random = Random(f"slow ending {world.options.seed}")
        self._sync_us = self._random.choice(SLOW_SYNCS_US)
        self._client = world.add_client(RouterLimits(session_window_max=world.config.limits.session_window_max))

    def run(self) -> None:
        """Run the check in a world that has just been healed, and heal it again. Raises ``SimulationFailure``."""
        world = self._world
        world.record(f"each sync takes {self._sync_us // 1000} ms")
        for process in world.processes.values():
            process.disk.sync_us = self._sync_us
        throttle = Throttle(world, self._random.choice(world.voters())) if self._random.random() < 0.5 else None
        self._require_calls("healing", SETTLING_SYNCS_MAX)
        leader = world.leader_of(self._random.choice(world.shard_map.shards).shard)
        if leader is not None and self._survives_a_crash():
            world.crash(leader.node)
            self._require_calls("a leader's crash", FAILOVER_SYNCS_MAX)
        if throttle is not None:
            throttle.end()
        world.agenda.after(0, world.heal)
        world.run_until(world.agenda.now_us)
        if self._random.random() < 0.3:
            self._require_calls_under_overload()
        # Leaderships stay where they are until the hosts have seen that their disks are fast again.
        self._sync_us = 0
        for _ in range(_FAST_WRITES):
            self._require_calls("the end of the slowness", 0)
        world.run_until(world.agenda.now_us + MEMORY_US)

    def _require_calls_under_overload(self) -> None:
        """Require that patient calls complete beside a flood of impatient ones, once that has filled the queues."""
        world, calls_before = self._world, self.calls
        self._sync_us = 0
        # A turn must hold one round of heartbeat replies. On a slow CPU, they would otherwise arrive faster than turns.
        replies = len(world.shard_map.shards) * (world.options.hosts - 1)
        self._limit_turns(max(world.config.limits.turn_events_max, replies))
        Overloading(world).start(self._random, lambda: self.calls == calls_before)
        world.run_until(world.agenda.now_us + _FILLING_US)
        # After each pause, a router that backs off sends the calls of all shards, and a host may admit only the first.
        # The refusal of the others starts another pause. ``recovery_us`` covers one shard, so each other adds a pause.
        self._require_calls("overload", 0, PAUSE_US_MAX * (len(world.shard_map.shards) - 1))
        world.run_until(world.agenda.now_us + _FILLING_US)  # The flood's last calls end.
        self._limit_turns(world.config.limits.turn_events_max)

    def _limit_turns(self, events_max: int) -> None:
        for process in self._world.processes.values():
            process.turn_events_max = events_max

    def _survives_a_crash(self) -> bool:
        """Returns whether each shard has three voters that are up to date, and no fault has changed its members."""
        world = self._world
        deadline_us = world.agenda.now_us + SETTLING_SYNCS_MAX * self._sync_us
        while not world.has_settled() and world.agenda.now_us < deadline_us:
            world.run_until(world.agenda.now_us + _STEP_US)
        return world.options.hosts >= 3 and not world.options.spares and not world.absent and world.has_settled()

    def _require_calls(self, after: str, syncs: int, backoff_us: int = 0) -> None:
        """Require that a put and a get complete in every shard."""
        world, client = self._world, self._client
        bound_us = self._recovery_us + syncs * self._sync_us + backoff_us
        end_us, deadline_us = world.agenda.now_us + bound_us, client.clock.now_us() + bound_us
        calls: list[Call] = []
        for shard in world.shard_map.shards:
            key = world.probe_key(shard.shard)
            calls.append(client.core.write(PUT, key, b"slow", ANY_REVISION, deadline_us))
            calls.append(client.core.read(key, Consistency.LINEARIZABLE, deadline_us))
        client.pump()
        while not all(call.done for call in calls) and world.agenda.now_us < end_us:
            world.run_until(world.agenda.now_us + _STEP_US)
        for call in calls:
            if not call.done or call.error is not None:
                raise world.failure(
                    f"no progress within {bound_us // 1000} ms of {after}, with syncs of {self._sync_us // 1000} ms:"
                    f" {call.error!r}"
                )
        self.calls += len(calls)
