"""Operator actions during other faults: adding, removing and replacing voters, and transferring leadership.

A group is never reduced below three voters. With fewer, a host that has lost its newest disk could be a majority by
itself, and no protocol could prevent that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.sim.faults.disks import Schedule
from shardraft.sim.faults.leaders import LeaderFaults
from shardraft.sim.network import both_ways
from shardraft.sim.process import Process
from shardraft.types import HostId, Membership, ShardId

_VOTERS_MIN: Final = 3
_AT_ONCE_MAX: Final = 2
"""The maximum number of voters that one change adds, and also the maximum number that it removes."""
_STRANDED_AFTER_US_MAX: Final = 4_000
_UNREPLICATED_US_MAX: Final = 500
"""The maximum delay before a leader that has just appended a membership change is isolated. It is so short that the
entry has reached no follower, or only some.
"""
_EVEN_AFTER_US: Final = (300_000, 1_000_000)
_SUCCESSOR_WITHIN_US: Final = 3_000_000
_INVALID_ADDRESSES: Final = (
    "http://node2:7000",
    "node2",
    "node2:",
    "node2:70000",
    "node..2:7000",
    "\u00fc..b:7000",
    "::1",
)


class MemberFaults:
    """The kinds of changes that an operator requests. Each returns False if it finds no leader or nothing to change."""

    def __init__(self, schedule: Schedule, leaders: LeaderFaults) -> None:
        self._schedule = schedule
        self._leaders = leaders
        self._world = schedule.world
        self.kinds: tuple[Callable[[], bool | None], ...] = (
            self._add_member,
            self._remove_member,
            self._remove_leading_member,
            self._replace_member,
            self._replace_dead_member,
            self._give_up_change,
            self._strand_change,
            self._transfer_leadership,
            self._change_several_members,
            self._remove_twice,
        )
        self.named_only: tuple[Callable[[], bool | None], ...] = (self._mistype_place,)

    def _shard(self) -> ShardId:
        return self._schedule.random.choice(self._world.shard_map.shards).shard

    def _members(self, shard: ShardId) -> Membership:
        return self._world.invariants.members.committed(shard)

    def _voters(self, shard: ShardId) -> list[HostId]:
        membership = self._members(shard)
        return [membership.host_of(replica) for replica in membership.voters]

    def _outsiders(self, shard: ShardId) -> list[HostId]:
        membership = self._members(shard)
        return [process.node for process in self._world.voters() if not membership.replica_on(process.node)]

    def _change(self, shard: ShardId, add: list[HostId], remove: list[HostId]) -> bool:
        """Request a change that adds a random host of ``add`` and removes one of ``remove``. Either may be empty.

        Returns whether the request was sent.
        """
        choice = self._schedule.random.choice
        joins, leaves = choice(add) if add else 0, choice(remove) if remove else 0
        self._world.record(f"shard {shard}: host {joins or 'none'} is to join, host {leaves or 'none'} to leave")
        return self._world.operator.change_members(shard, add=joins, remove=leaves) is not None

    def _add_member(self) -> bool:
        shard = self._shard()
        outsiders = self._outsiders(shard)
        return bool(outsiders) and self._change(shard, outsiders, [])

    def _remove_member(self) -> bool:
        shard = self._shard()
        voters = self._voters(shard)
        return len(voters) > _VOTERS_MIN and self._change(shard, [], voters)

    def _remove_leading_member(self) -> bool:
        shard = self._shard()
        leader = self._world.leader_of(shard)
        return leader is not None and len(self._voters(shard)) > _VOTERS_MIN and self._change(shard, [], [leader.node])

    def _replace_member(self) -> bool:
        shard = self._shard()
        outsiders = self._outsiders(shard)
        return bool(outsiders) and self._change(shard, outsiders, self._voters(shard))

    def _replace_dead_member(self) -> bool:
        """Crash a follower's host and replace its replica. The host restarts later, and must not disrupt the group."""
        shard = self._shard()
        outsiders, processes = self._outsiders(shard), self._world.processes
        leader = self._world.leader_of(shard)
        voters = [host for host in self._voters(shard) if leader is None or host != leader.node]
        if not outsiders or not voters or leader is None:
            return False
        dead = self._schedule.random.choice(voters)
        self._schedule.crash(processes[dead])
        return self._change(shard, outsiders, [dead])

    def _give_up_change(self) -> bool:
        """Abandon a membership change by removing a staging replica."""
        for shard in self._world.shard_map.shards:
            membership = self._members(shard.shard)
            if membership.staging:
                hosts = [membership.host_of(replica) for replica in membership.staging]
                return self._change(shard.shard, [], hosts)
        return False

    def _strand_change(self) -> bool:
        """Request a change, and isolate the leader soon after, when its entry may have reached some followers
        or none.
        """
        shard = self._shard()
        leader, outsiders = self._world.leader_of(shard), self._outsiders(shard)
        if leader is None or not outsiders:
            return False
        requested = self._change(shard, outsiders, self._voters(shard))
        self._schedule.later((1, _STRANDED_AFTER_US_MAX), lambda: self._leaders.isolate(leader))
        return requested

    def _transfer_leadership(self) -> bool:
        shard = self._shard()
        host = self._schedule.random.choice(self._voters(shard))
        self._world.record(f"shard {shard}: host {host} is to lead")
        return self._world.operator.transfer(shard, host) is not None

    def _mistype_place(self) -> bool:
        """Send a host an invalid address for some host, as an operator's typo would."""
        choice, voters = self._schedule.random.choice, self._world.voters()
        receiver, moved, text = choice(voters), choice(voters), choice(_INVALID_ADDRESSES)
        self._world.record(f"{receiver.node} is told that host {moved.node} listens at {text}")
        return self._world.operator.mistype_address(receiver, moved.node, text)

    def _change_several_members(self) -> bool:
        """Add or remove at least two voters in one change, in any combination. This needs a joint configuration."""
        random, shard = self._schedule.random, self._shard()
        outsiders, voters = self._outsiders(shard), self._voters(shard)
        counts = [
            (join, leave)
            for join in range(min(_AT_ONCE_MAX, len(outsiders)) + 1)
            for leave in range(min(_AT_ONCE_MAX, len(voters) + join - _VOTERS_MIN) + 1)
            if join + leave > 1
        ]
        if not counts:
            return False
        join, leave = random.choice(counts)
        joins, leaves = random.sample(outsiders, join), random.sample(voters, leave)
        self._world.record(f"shard {shard}: hosts {joins} are to join, hosts {leaves} to leave")
        return self._world.operator.change_several(shard, joins, leaves)

    def _remove_twice(self) -> bool:
        """Have a leader remove a voter and isolate it at once, then have its successor remove another voter.

        With an even number of voters, the majorities of the two resulting configurations need not overlap. So a group
        with an odd number is first changed to an even number.
        """
        shard = self._shard()
        voters, outsiders = self._voters(shard), self._outsiders(shard)
        if len(voters) % 2 == 0:
            return self._begin_removals(shard)
        if len(voters) > _VOTERS_MIN:
            requested = self._change(shard, [], voters)
        else:
            requested = bool(outsiders) and self._change(shard, outsiders, [])
        self._schedule.later(_EVEN_AFTER_US, lambda: self._begin_removals(shard))
        return requested

    def _begin_removals(self, shard: ShardId) -> bool:
        leader = self._world.leader_of(shard)
        if leader is None or not self._may_shrink(leader, shard):
            return False
        requested = self._change(shard, [], [host for host in self._voters(shard) if host != leader.node])
        self._schedule.later((1, _UNREPLICATED_US_MAX), lambda: self._strand(leader))
        self._leaders.await_leader(lambda successor: self._successor_removes(successor, shard), _SUCCESSOR_WITHIN_US)
        return requested

    def _may_shrink(self, process: Process, shard: ShardId) -> bool:
        """Returns whether the configuration that ``process`` uses would have enough voters after a removal."""
        assert process.host is not None
        return len(process.host.voters[shard].raft.membership.voters) > _VOTERS_MIN

    def _strand(self, process: Process) -> None:
        others = [other.node for other in self._world.voters() if other is not process]
        for other in others:
            self._world.peers.reset(other, process.node)
        self._schedule.cut(f"strand {process.node}", both_ways([process.node], others), (500_000, 2_000_000))

    def _successor_removes(self, successor: Process, shard: ShardId) -> bool:
        """Have a new leader remove a voter at once, and cut it off from one voter that may have elected it.

        Returns False if ``successor`` does not lead ``shard``.
        """
        if self._world.leader_of(shard) is not successor:
            return False  # The process was elected in another shard.
        others = [host for host in self._voters(shard) if host != successor.node]
        if self._may_shrink(successor, shard):
            self._change(shard, [], others)
            missed = self._schedule.random.choice(others)
            directions = both_ways([successor.node], [missed])
            self._schedule.cut(f"{missed} does not hear {successor.node}", directions, (100_000, 1_000_000))
        return True
