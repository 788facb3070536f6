"""An operator that probes readiness and compacts logs during faults, and checks that hosts report readiness
correctly.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from random import Random
from typing import Final

from shardraft.host.events import PeerFrameReceived
from shardraft.host.host import Host
from shardraft.raft.messages import AppendEntries
from shardraft.requests import ClientReply, CompactRequest, StatusReply, StatusRequest
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.process import Process
from shardraft.sim.world import World
from shardraft.types import HostId, Index, ShardId, Term

_INTERVAL_US_MAX: Final = 100_000
_COMPACTION_CHANCE: Final = 0.05
_READY_US_MAX: Final = 30_000_000


class Probes:
    """Checks that a ready host has applied all entries committed before it started, and that healed hosts
    become ready.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"probes {world.options.seed}")
        self._committed: dict[ShardId, Index] = {}
        self._starts: dict[HostId, tuple[Host, dict[ShardId, Index]]] = {}
        """For each host id: the running ``Host``, and each shard's commit index at the last probe before that host
        started.

        The host must have applied these indexes before it reports that it is ready.
        """
        self.counts: Counter[str] = Counter()
        self.is_running = True
        self._lowest_commits: dict[tuple[Host, ShardId, Term], Index] = {}
        """The lowest commit index that each running ``Host`` has received from the leader of each term."""
        if world.options.probes:
            world.on_peer_frame = self._record_frame

    def _record_frame(self, host: Host, event: PeerFrameReceived) -> None:
        for each in event.messages:
            if isinstance(each, AppendEntries):
                key, index = (host, each.shard, each.term), each.leader_commit
                self._lowest_commits[key] = min(index, self._lowest_commits.get(key, index))

    def tick(self) -> None:
        """Probe every voter host, occasionally compact all logs, and schedule the next probe."""
        if not self.is_running:
            return
        world = self._world
        compacts = self._random.random() < _COMPACTION_CHANCE
        for process in world.voters():
            host = process.host
            if host is None or process.impersonates:
                continue
            if process.node not in self._starts or self._starts[process.node][0] is not host:
                self._starts[process.node] = host, self._committed
            world.operator.forward(process, StatusRequest(0), partial(self._check, *self._starts[process.node]))
            if compacts:
                for shard in sorted(host.voters):
                    world.operator.forward(process, CompactRequest(0, shard, 5_000), self._compacted)
        self._committed = {each.shard: world.invariants.commit_index(each.shard) for each in world.shard_map.shards}
        world.agenda.after(self._random.randrange(_INTERVAL_US_MAX), self.tick)

    def _compacted(self, reply: ClientReply) -> None:
        self.counts["compactions_requested"] += 1

    def _check(self, host: Host, committed: dict[ShardId, Index], reply: ClientReply) -> None:
        assert isinstance(reply, StatusReply), reply
        self.counts["probes_ready" if reply.readiness.ready else "probes_not_ready"] += 1
        if not reply.readiness.ready:
            return
        for status in reply.shards:
            index, voter = committed.get(status.shard, 0), host.voters.get(status.shard)
            if voter is None or voter.has_left or status.replica not in status.membership.voters:
                continue
            if status.role == "stopped":
                raise SimulationFailure(f"host {reply.host} reports ready although shard {status.shard} has diverged")
            # Only the plain probe excuses a shard without a leader.
            if (not status.leader and reply.readiness.strict_reason) or status.applied_index >= index:
                continue
            term = self._world.invariants.committed_term(status.shard, index)
            if status.applied_index >= self._lowest_commits.get((host, status.shard, term), index):
                continue  # Unlike TCP, the simulated network can deliver a frame that was sent before the host started.
            # Excuse a host that caught up with the leader of an earlier term: it cannot know that this leader had just
            # been deposed.
            if not 0 < voter.raft.caught_up_term < term:
                raise SimulationFailure(
                    f"host {reply.host} reports ready at index {status.applied_index} of shard {status.shard}, "
                    f"but {index} was committed before it started"
                )

    def require_readiness(self) -> None:
        """Check that after healing every running process passes the strict probe, unless a replica has diverged."""
        world = self._world
        began_us = world.agenda.now_us
        for process in world.processes.values():
            while reason := self._why_not_ready(process):
                if world.is_stalled("readiness", began_us, _READY_US_MAX):
                    raise world.failure(f"after healing, {process.node} is not ready: {reason}")
                world.operator.send(process, StatusRequest)
                world.run(0.1)

    def _why_not_ready(self, process: Process) -> str:
        if process.host is None or process.stopped:
            return ""
        return process.host.readiness.strict_reason(process.clock.now_us())
