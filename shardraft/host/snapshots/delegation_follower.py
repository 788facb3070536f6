"""Copies that a leader ordered from a follower, at their source and at their target.

docs/protocol.md, "Snapshot transfers". The copy itself is one of ``outbound``, like those of a leader, and keeps to the
same limits.
"""

from __future__ import annotations

import attrs

from shardraft.host.context import HostContext
from shardraft.host.messages import (
    DelegatedChunk,
    SnapshotDelegation,
    SnapshotDelegationOutcome,
    SnapshotDelegationReply,
)
from shardraft.host.snapshots.outbound import OutboundSnapshots
from shardraft.host.snapshots.transfer import SnapshotTarget
from shardraft.host.voter import Voter
from shardraft.raft.ready import Role
from shardraft.types import NO_HOST, HostId, Index, ReplicaId, ShardId

_Key = tuple[ShardId, ReplicaId]


@attrs.define(slots=True, eq=False)
class _Taken:
    """An order that was taken, of the leader on ``leader``, for the follower on ``host``.

    ``index`` is what the leader was last told. The order is kept with its outcome, since it may be sent again.
    """

    order: SnapshotDelegation
    leader: HostId
    host: HostId
    taken_us: int
    outcome: SnapshotDelegationOutcome = SnapshotDelegationOutcome.SENDING
    is_begun: bool = False
    index: Index = 0


class DelegatedSnapshots:
    """The one owner of the orders that this host's followers took: at most one for each target."""

    def __init__(self, context: HostContext, outbound: OutboundSnapshots) -> None:
        self._outbound = outbound
        self._outbox = context.outbox
        self._flushing = context.flusher
        self._voters = context.voters
        self._wait_us = context.config.limits.snapshot_order_ms_max * 1000
        self._taken: dict[_Key, _Taken] = {}

    def take(self, voter: Voter, leader: HostId, order: SnapshotDelegation, now_us: int) -> None:
        """The leader on host ``leader`` lets this follower send a copy, or asks how that goes."""
        key = voter.shard, order.target
        taken = self._taken.get(key)
        if taken is None or _supersedes(order, taken.order):
            self._end(key, now_us)
            taken = self._taken[key] = _Taken(order, leader, voter.host_of(order.target), now_us)
            is_able = self._outbound.can_make_snapshot(voter.shard) and not self._outbound.is_full
            if voter.installing or taken.host in (NO_HOST, leader) or not is_able:
                taken.outcome = SnapshotDelegationOutcome.FAILED
            else:
                self._begin(voter, taken, now_us)
        if taken.order.order == order.order:
            self._answer(voter, taken)

    def withdraw(self, order: SnapshotDelegation, now_us: int) -> None:
        """Another replica sends the copy: what was ordered here before that is not sent any more."""
        key = order.shard, order.target
        taken = self._taken.get(key)
        if taken is not None and _supersedes(order, taken.order):
            self._end(key, now_us)

    def _begin(self, voter: Voter, taken: _Taken, now_us: int) -> None:
        """Send what is flushed, if it is new enough for the leader's log to follow it; else wait for the flush."""
        order, machine = taken.order, voter.machine
        if machine.flushed_index >= order.index_min:
            taken.is_begun = True
            target = SnapshotTarget(
                voter.shard,
                taken.host,
                term=order.term,
                from_replica=voter.raft.replica,
                to_replica=order.target,
                order=order.order,
                index_min=order.index_min,
            )
            self._outbound.want(target, now_us)
        elif now_us - taken.taken_us >= self._wait_us:
            taken.outcome = SnapshotDelegationOutcome.FAILED
        elif machine.last_applied >= order.index_min:
            self._flushing.want()

    def ended(self, target: SnapshotTarget, index: Index | None) -> None:
        """The copy is installed at ``index``, or has failed (None): the leader hears it."""
        taken = self._taken.get((target.shard, target.to_replica))
        voter = self._voters.get(target.shard)
        if taken is None or voter is None or taken.order.order != target.order:
            return
        taken.outcome = SnapshotDelegationOutcome.FAILED if index is None else SnapshotDelegationOutcome.INSTALLED
        taken.index = index or 0
        self._answer(voter, taken)

    def turn(self, now_us: int) -> None:
        """Begin what waited for a flush, say from where the leader's log is needed, and forget other terms' orders."""
        for key, taken in tuple(self._taken.items()):
            voter = self._voters.get(key[0])
            if voter is None or voter.raft.term != taken.order.term or voter.stopped:
                self._end(key, now_us)
            elif taken.outcome is SnapshotDelegationOutcome.SENDING:
                self._go_on(voter, taken, now_us)

    def _go_on(self, voter: Voter, taken: _Taken, now_us: int) -> None:
        if not taken.is_begun:
            self._begin(voter, taken, now_us)
        index = self._outbound.index_on_its_way_to(voter.shard, taken.host) if taken.is_begun else 0
        if index != taken.index or taken.outcome is not SnapshotDelegationOutcome.SENDING:
            taken.index = index
            self._answer(voter, taken)

    def forget(self, shard: ShardId) -> None:
        """The replica of ``shard`` leaves this host; its copies have ended."""
        for key in [key for key in self._taken if key[0] == shard]:
            del self._taken[key]

    def _end(self, key: _Key, now_us: int) -> None:
        taken = self._taken.pop(key, None)
        if taken is not None and taken.is_begun and taken.outcome is SnapshotDelegationOutcome.SENDING:
            self._outbound.forget_follower(key[0], taken.host, now_us)

    @property
    def idle(self) -> bool:
        """No order is kept."""
        return not self._taken

    @property
    def deadline_us(self) -> int | None:
        """When one that waits for a flush has waited long enough; None while none waits."""
        waiting = [
            taken.taken_us + self._wait_us
            for taken in self._taken.values()
            if not taken.is_begun and taken.outcome is SnapshotDelegationOutcome.SENDING
        ]
        return min(waiting, default=None)

    def _answer(self, voter: Voter, taken: _Taken) -> None:
        order = taken.order
        between = (voter.shard, order.term, voter.raft.replica, order.from_replica)
        self._outbox.to_host(taken.leader, SnapshotDelegationReply(*between, order.order, taken.index, taken.outcome))


def _supersedes(order: SnapshotDelegation, former: SnapshotDelegation) -> bool:
    """Whether ``order`` counts instead of ``former``, which is for the same target."""
    return (order.term, order.order) > (former.term, former.order)


class SnapshotAdmission:
    """The target's side of copies that a leader ordered from another follower: whose chunks are taken.

    It keeps the last order for each replica. Nothing that is refused here changes a term, and nothing that is taken:
    who leads which term is what the leader itself says. See docs/protocol.md, "Snapshot transfers".
    """

    def __init__(self) -> None:
        self._orders: dict[ShardId, SnapshotDelegation] = {}

    def admit(self, voter: Voter, order: SnapshotDelegation) -> bool:
        """From now on chunks of ``order`` are taken; True when that makes those of another source strangers."""
        former = self._orders.get(voter.shard)
        if former is not None and (order.term, order.order) < (former.term, former.order):
            return False
        self._orders[voter.shard] = order
        return former is not None and former.source != order.source

    def withdraw(self, shard: ShardId) -> bool:
        """The leader sends a copy itself; True when another replica was to send one."""
        order = self._orders.get(shard)
        if order is None or order.source == order.from_replica:
            return False
        self._orders[shard] = attrs.evolve(order, source=order.from_replica)
        return True

    def forget(self, shard: ShardId) -> None:
        """The replica of ``shard`` leaves this host."""
        self._orders.pop(shard, None)

    def admits(self, voter: Voter, chunk: DelegatedChunk) -> bool:
        """Whether the leader that is followed here ordered this chunk; refused and counted when it never did.

        A chunk of an earlier order, or of a term that is over, is merely late.
        """
        raft, order = voter.raft, self._orders.get(voter.shard)
        if chunk.term < raft.term or (order is not None and (chunk.term, chunk.order) < (order.term, order.order)):
            return False
        if (
            order is None
            or (order.term, order.order, order.source) != (chunk.term, chunk.order, chunk.from_replica)
            or (raft.term, raft.leader) != (order.term, order.from_replica)
        ):
            raft.refuse(f"replica {chunk.from_replica} sends a snapshot in term {chunk.term} that was not ordered")
            return False
        return raft.role is Role.FOLLOWER
