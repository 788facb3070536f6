"""The followers' side of a delegated snapshot transfer (docs/protocol/log.md, "Snapshot transfers").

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
from shardraft.types import NO_HOST, TERM_MAX, HostId, Index, ReplicaId, ShardId

_Key = tuple[ShardId, ReplicaId]


@attrs.define(slots=True, eq=False)
class _Accepted:
    """A delegation that a local follower received as the source.

    It is retained after the transfer ends, so that a repeated delegation message gets the same outcome.
    """

    delegation: SnapshotDelegation
    leader: HostId
    """The leader's host."""
    host: HostId
    """The target's host."""
    accepted_us: int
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
        self._flusher = context.flusher
        self._voters = context.voters
        self._wait_us = context.config.limits.snapshot_order_ms_max * 1000
        self._accepted: dict[_Key, _Accepted] = {}
        """The latest delegation for each shard and target replica."""

    def accept(self, voter: Voter, leader: HostId, delegation: SnapshotDelegation, now_us: int) -> None:
        """Handle a delegation from the leader on host ``leader`` that names ``voter`` as the source.

        A newer delegation replaces the previous one for its target. A repeated delegation is the leader's poll, and is
        answered with the current outcome. An older delegation is ignored.
        """
        key = voter.shard, delegation.target
        accepted = self._accepted.get(key)
        if accepted is None or _supersedes(delegation, accepted.delegation):
            self._end(key, now_us)
            accepted = self._accepted[key] = _Accepted(delegation, leader, voter.host_of(delegation.target), now_us)
            is_able = self._outbound.can_make_snapshot(voter.shard) and not self._outbound.is_full
            if voter.installing or accepted.host in (NO_HOST, leader) or not is_able:
                accepted.outcome = SnapshotDelegationOutcome.FAILED
            else:
                self._begin(voter, accepted, now_us)
        if accepted.delegation.delegation_id == delegation.delegation_id:
            self._answer(voter, accepted)

    def withdraw(self, delegation: SnapshotDelegation, now_us: int) -> None:
        """Cancel the local transfer to the target of ``delegation``, if that delegation to another source is newer."""
        key = delegation.shard, delegation.target
        accepted = self._accepted.get(key)
        if accepted is not None and _supersedes(delegation, accepted.delegation):
            self._end(key, now_us)

    def _begin(self, voter: Voter, accepted: _Accepted, now_us: int) -> None:
        """Start the transfer once the flushed state has reached ``index_min``, and fail it if that takes too long.

        An older snapshot would be useless, because the leader's log lacks the entries that follow it.
        """
        delegation, machine = accepted.delegation, voter.machine
        if machine.flushed_index >= delegation.index_min:
            accepted.is_begun = True
            target = SnapshotTarget(
                voter.shard,
                accepted.host,
                term=delegation.term,
                from_replica=voter.raft.replica,
                to_replica=delegation.target,
                delegation_id=delegation.delegation_id,
                index_min=delegation.index_min,
            )
            self._outbound.want(target, now_us)
        elif now_us - accepted.accepted_us >= self._wait_us:
            accepted.outcome = SnapshotDelegationOutcome.FAILED
        elif machine.last_applied >= delegation.index_min:
            self._flusher.want()

    def ended(self, target: SnapshotTarget, index: Index | None) -> None:
        """Report to the leader that the target installed the snapshot at ``index``, or that the transfer failed
        (None).
        """
        accepted = self._accepted.get((target.shard, target.to_replica))
        voter = self._voters.get(target.shard)
        if accepted is None or voter is None or accepted.delegation.delegation_id != target.delegation_id:
            return
        accepted.outcome = SnapshotDelegationOutcome.FAILED if index is None else SnapshotDelegationOutcome.INSTALLED
        accepted.index = index or 0
        self._answer(voter, accepted)

    def turn(self, now_us: int) -> None:
        """Start transfers that waited for a flush, and drop delegations of other terms or of stopped replicas.

        Each snapshot's index is reported as soon as it is known, so that the leader retains the entries above it.
        """
        for key, accepted in tuple(self._accepted.items()):
            voter = self._voters.get(key[0])
            if voter is None or voter.raft.term != accepted.delegation.term or voter.stopped:
                self._end(key, now_us)
            elif accepted.outcome is SnapshotDelegationOutcome.SENDING:
                self._advance(voter, accepted, now_us)

    def _advance(self, voter: Voter, accepted: _Accepted, now_us: int) -> None:
        if not accepted.is_begun:
            self._begin(voter, accepted, now_us)
        index = self._outbound.index_in_flight_to(voter.shard, accepted.host) if accepted.is_begun else 0
        if index != accepted.index or accepted.outcome is not SnapshotDelegationOutcome.SENDING:
            accepted.index = index
            self._answer(voter, accepted)

    def forget(self, shard: ShardId) -> None:
        """Drop the delegations of ``shard``. The caller ends their transfers."""
        for key in [key for key in self._accepted if key[0] == shard]:
            del self._accepted[key]

    def _end(self, key: _Key, now_us: int) -> None:
        accepted = self._accepted.pop(key, None)
        if accepted is not None and accepted.is_begun and accepted.outcome is SnapshotDelegationOutcome.SENDING:
            self._outbound.forget_follower(key[0], accepted.host, now_us)

    @property
    def idle(self) -> bool:
        """Whether no delegation is stored."""
        return not self._accepted

    @property
    def deadline_us(self) -> int | None:
        """The earliest time at which a wait for a flush times out, or None if no delegation waits."""
        waiting = [
            accepted.accepted_us + self._wait_us
            for accepted in self._accepted.values()
            if not accepted.is_begun and accepted.outcome is SnapshotDelegationOutcome.SENDING
        ]
        return min(waiting, default=None)

    def _answer(self, voter: Voter, accepted: _Accepted) -> None:
        delegation = accepted.delegation
        between = (voter.shard, delegation.term, voter.raft.replica, delegation.from_replica)
        self._outbox.to_host(
            accepted.leader,
            SnapshotDelegationReply(*between, delegation.delegation_id, accepted.index, accepted.outcome),
        )


def _supersedes(delegation: SnapshotDelegation, former: SnapshotDelegation) -> bool:
    """Returns whether ``delegation`` is newer than ``former``. Both must have the same target."""
    return (delegation.term, delegation.delegation_id) > (former.term, former.delegation_id)


class SnapshotAdmission:
    """Decides, on the target of a delegation, whether to accept chunks that another follower sends.

    Only messages from the leader may change the term or identify the leader. A delegated chunk does neither, whether it
    is accepted or rejected. See docs/protocol/log.md, "Snapshot transfers".
    """

    def __init__(self) -> None:
        self._delegations: dict[ShardId, SnapshotDelegation] = {}
        """The newest delegation that targets each local replica."""

    def admit(self, voter: Voter, delegation: SnapshotDelegation) -> bool:
        """Record ``delegation``, so that its chunks are accepted. An older delegation than the recorded one is ignored.

        Returns whether the source has changed. The caller must then abandon the partly received snapshot.
        """
        former = self._delegations.get(voter.shard)
        if former is not None and (delegation.term, delegation.delegation_id) < (former.term, former.delegation_id):
            return False
        self._delegations[voter.shard] = delegation
        return former is not None and former.source != delegation.source

    def withdraw(self, shard: ShardId) -> bool:
        """Stop accepting delegated chunks, because the leader itself is sending a snapshot of ``shard``.

        Returns whether another follower was the source until now.
        """
        delegation = self._delegations.get(shard)
        if delegation is None or delegation.source == delegation.from_replica:
            return False
        self._delegations[shard] = attrs.evolve(delegation, source=delegation.from_replica)
        return True

    def forget(self, shard: ShardId) -> None:
        """Drop the delegation of ``shard``, whose replica is being removed from this host."""
        self._delegations.pop(shard, None)

    def admits(self, voter: Voter, chunk: DelegatedChunk) -> bool:
        """Returns whether ``voter`` is a follower whose current leader delegated the transfer of ``chunk``.

        Chunks and delegations come from different hosts, so a chunk may overtake its delegation, or arrive after the
        next one. Such a chunk is dropped silently, and a source that is still sending repeats it. Only a chunk that no
        order of arrival explains is logged as a protocol violation.
        """
        raft, delegation = voter.raft, self._delegations.get(voter.shard)
        if chunk.term != raft.term and chunk.term <= TERM_MAX:
            return False
        if chunk.term == raft.term and raft.role is not Role.LEADER:
            if delegation is None or (delegation.term, delegation.delegation_id) != (chunk.term, chunk.delegation_id):
                return False
            if delegation.source == chunk.from_replica:
                return raft.role is Role.FOLLOWER and raft.leader == delegation.from_replica
            if delegation.source == delegation.from_replica:  # The leader has taken over; see ``withdraw``.
                return False
        raft.refuse(f"replica {chunk.from_replica} sends a snapshot in term {chunk.term} that was not ordered")
        return False
