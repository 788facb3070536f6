"""A plan under construction, which the rules for replicas, leaders and splits share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

from shardraft.placement.state import ClusterState, ShardState
from shardraft.placement.steps import Action, Step
from shardraft.types import HostId, ShardId

VOTERS: Final = 3
"""A shard with fewer voters than this is grown to this number."""
IMBALANCE_MIN: Final = 2
"""The smallest difference in replica or leader counts that is rebalanced.

With a difference of 1, a move would only reverse the imbalance.
"""

_FREE_SHARE: Final = 5
"""The divisor that gives the part of a disk that must stay free: a fifth, or ``free_bytes_min`` if that is less.

A host gets new replicas only while this much stays free.
"""


def hosts_needed(state: ClusterState) -> int:
    """Return the minimum number of live hosts that must remain after a host is drained."""
    return min(VOTERS, max(len(shard.voters) for shard in state.shards))


def voters_for(hosts: int) -> int:
    """Return the most voters for this many hosts. It is odd, because an even number tolerates no additional failure."""
    return (hosts - 1) | 1


def admitted_drains(state: ClusterState) -> set[HostId]:
    """Return the hosts whose drain may proceed. Drains are admitted oldest first, while enough live hosts remain."""
    staying = {host for host in state.hosts if not state.is_dead(host)}
    draining = set()
    for _, host in sorted((each.drain, each.host) for each in state.hosts.values() if each.drain):
        if len(staying - {host}) >= hosts_needed(state):
            staying.discard(host)
            draining.add(host)
    return draining


class Draft:
    """A plan under construction.

    It tracks each host's replica count and free disk space as they will be once the planned steps and all changes in
    progress have completed.
    """

    def __init__(self, state: ClusterState) -> None:
        self.state = state
        self.steps: list[Step] = []
        self.draining = admitted_drains(state)
        self.staying = [host for host in state.hosts if host not in self.draining and not state.is_dead(host)]
        """The hosts that are neither draining nor dead."""
        self.available = [host for host in self.staying if state.hosts[host].answers and not state.hosts[host].away_ms]
        """The hosts that are reachable, and are not draining, dead or in maintenance."""
        self.starting = [host for host in self.available if state.hosts[host].uptime_ms < state.config.settle_ms]
        self.free_bytes = {host: each.free_bytes for host, each in state.hosts.items()}
        self.replica_counts: Counter[HostId] = Counter()
        self.held_bytes: Counter[HostId] = Counter()
        self.snapshots: Counter[HostId] = Counter()
        """The number of snapshot transfers that each host sends or receives."""
        for shard in state.shards:
            for host in shard.hosts - shard.staging.keys():
                self.replica_counts[host] += 1
                self.held_bytes[host] += shard.size_bytes
            self.count(shard, shard.staging, shard.leaving)
            self.snapshots.update(shard.sources or [shard.leader] * bool(shard.staging))

    def count(self, shard: ShardState, add: Iterable[HostId], remove: Iterable[HostId]) -> None:
        for hosts, sign in ((add, 1), (remove, -1)):
            for host in hosts:
                self.replica_counts[host] += sign
                self.held_bytes[host] += sign * shard.size_bytes
                self.free_bytes[host] -= sign * shard.size_bytes
                self.snapshots[host] += sign > 0

    def wait(self, shard: ShardId, host: HostId, reason: str) -> None:
        self.steps.append(Step(Action.WAIT, shard, (), (host,) if host else (), reason))

    def is_splitting(self, shard: ShardState) -> bool:
        """Returns whether the shard is being split.

        The planner does not move such a shard, because its leader would refuse a membership change, or cancel the
        split.
        """
        return shard.is_splitting or shard.shard == self.state.unfinished_split

    def _reserve_bytes(self, host: HostId) -> int:
        return min(self.state.hosts[host].disk_bytes // _FREE_SHARE, self.state.config.free_bytes_min)

    def has_space(self, host: HostId, size_bytes: int = 0) -> bool:
        return self.free_bytes[host] - size_bytes >= self._reserve_bytes(host)

    def is_low_on_space(self, host: HostId) -> bool:
        """Returns whether the host is so low on disk space that replicas must move off it.

        The threshold is half that of ``has_space``. Between the two thresholds, a host gets no new replicas but keeps
        those that it has, so replicas do not move back and forth.
        """
        return self.state.hosts[host].answers and self.free_bytes[host] < self._reserve_bytes(host) // 2

    def is_active(self, shard: ShardState, host: HostId) -> bool:
        """Returns whether the replica on ``host`` is running, reachable and in contact with its leader."""
        is_heard = shard.silent_ms.get(host, 0) <= self.state.config.suspect_after_ms
        has_replica = host not in shard.stopped and host not in shard.unreported
        return is_heard and self.state.hosts[host].answers and has_replica


def without(hosts: Iterable[HostId], left_out: HostId) -> list[HostId]:
    return [host for host in hosts if host != left_out]
