"""The followers' side of a delegated snapshot transfer (docs/protocol.md, "Snapshot transfers").

``DelegatedSnapshots`` runs on the *source*, the follower that sends the snapshot. It sends through ``outbound``, under
the same limits as a leader. ``SnapshotAdmission`` runs on the *target*, the follower that receives the snapshot.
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
    """A delegation that a local follower received as the source.

    It is retained after the transfer ends, so that a repeated delegation message gets the same outcome.
    """

    order: SnapshotDelegation
    leader: HostId
    """The leader's host."""
    host: HostId
    """The target's host."""
    taken_us: int
    outcome: SnapshotDelegationOutcome = SnapshotDelegationOutcome.SENDING
    is_begun: bool = False
    """Whether the transfer has been passed to ``OutboundSnapshots``. False while it waits for a flush."""
    index: Index = 0
    """The snapshot index that was last reported to the leader. 0 while unknown, and after a failure."""


class DelegatedSnapshots:
    """Sends the snapshots that leaders have delegated to this host's followers."""

    def __init__(self, context: HostContext, outbound: OutboundSnapshots) -> None:
        self._outbound = outbound
        self._outbox = context.outbox
        self._flushing = context.flusher
        self._voters = context.voters
        self._wait_us = context.config.limits.snapshot_order_ms_max * 1000
        self._taken: dict[_Key, _Taken] = {}
        """The latest delegation for each shard and target replica."""

    def take(self, voter: Voter, leader: HostId, order: SnapshotDelegation, now_us: int) -> None:
        """Handle a delegation from the leader on host ``leader`` that names ``voter`` as the source.

        A newer delegation replaces the previous one for its target. A repeated delegation is the leader's poll, and is
        answered with the current outcome. An older delegation is ignored.
        """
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
        """Cancel the local transfer to the target of ``delegation``, if that delegation to another source is newer."""
        key = order.shard, order.target
        taken = self._taken.get(key)
        if taken is not None and _supersedes(order, taken.order):
            self._end(key, now_us)

    def _begin(self, voter: Voter, taken: _Taken, now_us: int) -> None:
        """Start the transfer once the flushed state has reached ``index_min``, and fail it if that takes too long.

        The leader's log could not continue an older snapshot.
        """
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
        """Report to the leader that the target installed the snapshot at ``index``, or that the transfer failed
        (None).
        """
        taken = self._taken.get((target.shard, target.to_replica))
        voter = self._voters.get(target.shard)
        if taken is None or voter is None or taken.order.order != target.order:
            return
        taken.outcome = SnapshotDelegationOutcome.FAILED if index is None else SnapshotDelegationOutcome.INSTALLED
        taken.index = index or 0
        self._answer(voter, taken)

    def turn(self, now_us: int) -> None:
        """Start transfers that waited for a flush, and drop delegations of other terms or of stopped replicas.

        Each snapshot's index is reported as soon as it is known, so that the leader retains the entries above it.
        """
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
        """Drop the delegations of ``shard``. The caller ends their transfers."""
        for key in [key for key in self._taken if key[0] == shard]:
            del self._taken[key]

    def _end(self, key: _Key, now_us: int) -> None:
        taken = self._taken.pop(key, None)
        if taken is not None and taken.is_begun and taken.outcome is SnapshotDelegationOutcome.SENDING:
            self._outbound.forget_follower(key[0], taken.host, now_us)

    @property
    def idle(self) -> bool:
        """Whether no delegation is stored."""
        return not self._taken

    @property
    def deadline_us(self) -> int | None:
        """The earliest time at which a wait for a flush times out, or None if no delegation waits."""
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
    """Returns whether ``delegation`` is newer than ``former``. Both must have the same target."""
    return (order.term, order.order) > (former.term, former.order)


class SnapshotAdmission:
    """Decides, on the target of a delegation, whether to accept chunks that another follower sends.

    Only messages from the leader may change the term or identify the leader. A delegated chunk does neither, whether it
    is accepted or rejected. See docs/protocol.md, "Snapshot transfers".
    """

    def __init__(self) -> None:
        self._orders: dict[ShardId, SnapshotDelegation] = {}
        """The newest delegation that targets each local replica."""

    def admit(self, voter: Voter, order: SnapshotDelegation) -> bool:
        """Record ``delegation``, so that its chunks are accepted. An older delegation than the recorded one is ignored.

        Returns whether the source has changed. The caller must then abandon the partly received snapshot.
        """
        former = self._orders.get(voter.shard)
        if former is not None and (order.term, order.order) < (former.term, former.order):
            return False
        self._orders[voter.shard] = order
        return former is not None and former.source != order.source

    def withdraw(self, shard: ShardId) -> bool:
        """Stop accepting delegated chunks, because the leader itself is sending a snapshot of ``shard``.

        Returns whether another follower was the source until now.
        """
        order = self._orders.get(shard)
        if order is None or order.source == order.from_replica:
            return False
        self._orders[shard] = attrs.evolve(order, source=order.from_replica)
        return True

    def forget(self, shard: ShardId) -> None:
        """Drop the delegation of ``shard``, whose replica is being removed from this host."""
        self._orders.pop(shard, None)

    def admits(self, voter: Voter, chunk: DelegatedChunk) -> bool:
        """Returns whether ``voter`` is a follower whose current leader delegated the transfer of ``chunk``.

        A chunk of an earlier delegation or term is only late, and is dropped silently. Any other chunk without a
        matching delegation is logged as a protocol violation.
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
