"""Handles requests to transfer leadership, change a shard's voters and compact a log.

Also transfers a host's leaderships before it stops.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.errors import Conflict, InvalidArgument, NotLeader, Overloaded, ShardraftError, Unavailable, WrongShard
from shardraft.host.context import HostContext
from shardraft.host.control.priorities import apply_preferences
from shardraft.host.disk.compaction import compaction_at
from shardraft.host.events import StopRequested
from shardraft.host.replica import Replica
from shardraft.host.serving.pending import Pending
from shardraft.host.splits.guards import is_splitting
from shardraft.host.voter import Voter, live_followers, live_match_indexes
from shardraft.learner.messages import AttachOutcome
from shardraft.raft.membership import MembershipChange
from shardraft.raft.ready import Role
from shardraft.requests import (
    ChangeMembersReply,
    ChangeMembersRequest,
    CompactReply,
    CompactRequest,
    TransferReply,
    TransferRequest,
)
from shardraft.requests.placement import MoveRequest
from shardraft.types import NO_HOST, NO_REPLICA, HostId, Index, Member, Membership, ReplicaId, ShardId, Term

_FED: Final = (AttachOutcome.STREAMING, AttachOutcome.PARKED)
_RETRY_MS: Final = 50


class CompactionOnRequest:
    """Compacts a log up to the flushed state, but retains the entries that followers, learners and watches need."""

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._feed = context.tree.feed
        self._snapshots = context.snapshots
        self._commits = context.commits
        self._archivers = context.archivers

    def compact(self, replica: Replica, now_us: int) -> None:
        """Discard the flushed entries that no live follower, learner, snapshot receiver, watch or archiver needs."""
        self._snapshots.drop_unused(replica.shard, now_us)
        compaction = compaction_at(
            replica, min([replica.machine.flushed_index, *self._retained_indexes(replica, now_us)])
        )
        if compaction is not None:
            replica.compact(compaction[1])
            self._commits.compact(compaction)

    def _retained_indexes(self, replica: Replica, now_us: int) -> list[Index]:
        shard = replica.shard
        held = [
            status.acknowledged_index
            for child in self._feed.children()
            for status in child.shards
            if status.shard == shard and status.outcome in _FED
        ]
        voter = self._voters.get(shard)
        if voter is not None:
            held += live_match_indexes(voter, now_us)
        held += self._archivers.needed_above(shard, now_us)
        others = (self._snapshots.needed_above(shard), replica.history.pinned_above(now_us))
        return held + [index for index in others if index is not None]


@attrs.frozen(slots=True)
class _Transfer:
    """A request that waits for the leadership to move to ``host``."""

    pending: Pending
    voter: Voter
    host: HostId


@attrs.frozen(slots=True)
class _Change:
    """A membership change request that waits for its first step to commit. The leader of ``term`` appended the step."""

    pending: Pending
    voter: Voter
    term: Term


@attrs.frozen(slots=True)
class _Compaction:
    """A compaction request that waits until the state is flushed up to ``index``."""

    pending: Pending
    replica: Replica
    index: Index
    log_bytes_before: int
    began_us: int


class Administration:
    """Starts administrative operations, and answers each request in the turn in which its operation completes.

    The requests count against the limit of ``PendingRequests``, which also answers any request whose deadline passes.
    The operation continues after such a timeout.
    """

    def __init__(self, context: HostContext) -> None:
        self._host = context.host
        self._voters = context.voters
        self._replicas = context.replicas
        self._pending = context.pending
        self._flusher = context.flusher
        self._on_request = CompactionOnRequest(context)
        self._election_timeout_ms_max = 2 * context.config.raft.election_timeout_ms
        self._touch = context.touch
        self._transfers: list[_Transfer] = []
        self._compactions: list[_Compaction] = []
        self._changes: list[_Change] = []
        self.manual_us: int | None = None
        """When an operator last requested a leadership transfer or a membership change on this host, if ever."""

    def turn(self, now_us: int) -> None:
        """Answer the requests whose operations have ended."""
        if self._transfers:
            self._transfers = [each for each in self._transfers if not self._transfer_is_over(each)]
        if self._changes:
            self._changes = [each for each in self._changes if not self._change_has_begun(each)]
        if self._compactions:
            self._compactions = [each for each in self._compactions if not self._compaction_is_over(each, now_us)]

    # Transfers.

    def transfer(self, connection: int, request: TransferRequest, now_us: int) -> None:
        """Start a leadership transfer to the requested host. If that host already leads, it keeps the leadership."""
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        try:
            voter = self._leader_of(request.shard)
            if request.host == self._host:
                voter.raft.keep_leadership()
            else:
                voter.raft.transfer(_voter_on(voter, request.host), now_us, keep=True)
        except ShardraftError as error:
            error.shard = request.shard
            self._pending.fail(pending, error)
            return
        self._touch(voter)
        self.manual_us = now_us
        self._transfers.append(_Transfer(pending, voter, request.host))

    def _leader_of(self, shard: ShardId) -> Voter:
        voter = self._voters.get(shard)
        if voter is None:
            if shard in self._replicas:
                raise NotLeader("a learner cannot lead a shard")
            raise WrongShard("this host does not hold the shard")
        if voter.raft.role is not Role.LEADER:
            raise NotLeader(leader=voter.raft.leader_host)
        return voter

    def _transfer_is_over(self, transfer: _Transfer) -> bool:
        pending, raft = transfer.pending, transfer.voter.raft
        if pending.answered:
            return True
        leader = raft.leader_host
        if raft.role is Role.LEADER and leader != transfer.host:
            if raft.transferee != NO_REPLICA:
                return False
            text = (
                f"host {transfer.host} did not take over within {self._election_timeout_ms_max} ms: it is down, cut "
                f"off or far behind; host {self._host} is still the leader"
            )
            self._pending.fail(pending, Conflict(text, shard=raft.shard))
        elif leader == NO_HOST:
            return False  # The target has been sent TimeoutNow, and its election is in progress.
        else:
            self._pending.answer(pending, TransferReply(pending.request.request_id, leader, raft.term))
        return True

    # Members.

    def change_members(self, connection: int, request: ChangeMembersRequest | MoveRequest, now_us: int) -> None:
        """Start an operator's membership change or a step of the placement coordinator.

        A membership change is answered once its first configuration is committed; the host's status shows the later
        steps. A step that transfers the leadership is answered once the transfer ends.
        """
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        try:
            voter = self._leader_of(request.shard)
            if (request.add or request.remove) and is_splitting(voter, self._voters):
                raise Overloaded("the shard is being split, and the new shard has no leader", retry_after_ms=_RETRY_MS)
            if isinstance(request, MoveRequest):
                move(voter, request, now_us)
            else:
                change_members(voter, request, now_us)
                self.manual_us = now_us
        except ShardraftError as error:
            error.shard = request.shard
            self._pending.fail(pending, error)
            return
        self._touch(voter)
        if isinstance(request, MoveRequest) and request.lead:
            self._transfers.append(_Transfer(pending, voter, request.lead))
        else:
            self._changes.append(_Change(pending, voter, voter.raft.term))

    def _change_has_begun(self, change: _Change) -> bool:
        pending, raft = change.pending, change.voter.raft
        if pending.answered:
            return True
        if raft.role is not Role.LEADER or raft.term != change.term:
            error = NotLeader(leader=raft.leader_host, applied="unknown", shard=raft.shard)
            self._pending.fail(pending, error)
        elif raft.membership_index > raft.commit_index:
            return False
        else:
            reply = ChangeMembersReply(pending.request.request_id, raft.membership_index, raft.membership)
            self._pending.answer(pending, reply)
        return True

    # Log compaction.

    def compact(self, connection: int, request: CompactRequest, now_us: int) -> None:
        """Request a flush of the shard's applied state. The log is compacted once that flush completes."""
        pending = self._pending.admit(connection, request, now_us)
        if pending is None:
            return
        replica = self._replicas.get(request.shard)
        if replica is None or not replica.serving or replica.installing:
            error: ShardraftError = WrongShard("this host does not hold the shard", shard=request.shard)
            if replica is not None:
                error = Unavailable("this replica diverged or is being replaced", shard=request.shard)
            self._pending.fail(pending, error)
            return
        self._flusher.want()
        index = replica.machine.last_applied
        self._compactions.append(_Compaction(pending, replica, index, replica.log.log_bytes, now_us))

    def _compaction_is_over(self, compaction: _Compaction, now_us: int) -> bool:
        pending, replica = compaction.pending, compaction.replica
        if pending.answered:
            return True
        index = replica.machine.flushed_index
        if index < compaction.index:
            if not self._flusher.is_flushing(replica):
                # The previous flush began before the request, and did not reach ``compaction.index``.
                self._flusher.want()
            return False
        if not replica.installing:
            self._on_request.compact(replica, now_us)
        log = replica.log
        reply = CompactReply(
            pending.request.request_id,
            index,
            log.first_index,
            compaction.log_bytes_before,
            log.log_bytes,
            now_us - compaction.began_us,
        )
        self._pending.answer(pending, reply)
        return True


def _voter_on(voter: Voter, host: HostId) -> int:
    """Return the id of the voting replica on ``host``. Raises ``InvalidArgument`` if the host has none."""
    membership = voter.raft.membership
    replica = membership.replica_on(host)
    if replica == NO_REPLICA:
        holders = ", ".join(str(member.host) for member in membership.members)
        raise InvalidArgument(f"host {host} holds no replica of shard {voter.shard}; hosts {holders} do")
    if replica not in membership.voters:
        raise InvalidArgument(f"host {host} has no vote in shard {voter.shard}: it is still catching up, or leaving")
    return replica


class Departure:
    """Transfers all of a host's leaderships to other voters before the host stops (thesis 3.10).

    Clients then wait only for the targets' elections, and not for an election timeout. The host continues to serve
    requests until the driver stops it.
    """

    def __init__(self, context: HostContext) -> None:
        self._voters = context.voters
        self._touch = context.touch
        self._addresses = context.addresses
        self._is_requested = False
        self._leaving: list[Voter] = []

    def stop_requested(self, event: StopRequested) -> None:
        """Start a leadership transfer for each shard that this host leads. A shard without a possible target is
        skipped.
        """
        self._is_requested = True
        self._leaving = [voter for voter in self._voters.values() if voter.raft.role is Role.LEADER]
        if self._leaving:
            apply_preferences(self._addresses.as_of(event.now_us), self._leaving, self._touch)
        for voter in self._leaving:
            try:
                voter.raft.transfer(None, event.now_us)
            except Conflict:
                continue  # There is no other live voter to transfer to.
            self._touch(voter)

    @property
    def is_done(self) -> bool:
        """Whether a stop was requested, and each transfer has failed or has a known new leader to redirect
        clients to.
        """
        return self._is_requested and all(_transfer_has_ended(voter) for voter in self._leaving)


def _transfer_has_ended(voter: Voter) -> bool:
    raft = voter.raft
    if raft.role is Role.LEADER:
        return raft.transferee == NO_REPLICA
    return raft.leader != NO_REPLICA


def change_members(voter: Voter, request: ChangeMembersRequest, now_us: int) -> None:
    """Propose the first step of the requested change, unless that change is complete or in progress. ``voter`` must
    lead.

    Raises ``InvalidArgument`` for an invalid change. Raises ``Conflict`` if another change is in progress, or if this
    one would leave no live majority. Raises ``Overloaded`` if the leader has just been elected or is transferring its
    leadership.
    """
    raft = voter.raft
    if request.add == request.remove:
        raise InvalidArgument("a change needs a host to add, a host to remove, or both with different ids")
    if _is_in_flight(raft.membership, request.add, request.remove):
        return
    _propose(voter, (request.add,) if request.add else (), (request.remove,) if request.remove else (), now_us)


def move(voter: Voter, request: MoveRequest, now_us: int) -> None:
    """Start a step of the planner: a leadership transfer or a membership change.

    Raises ``Conflict`` if the configuration has changed since the step was planned, and otherwise the same errors as
    ``change_members``.
    """
    raft = voter.raft
    if request.membership_index != raft.membership_index:
        raise Conflict("the voters have changed since this step was planned")
    if request.lead:
        raft.transfer(raft.membership.replica_on(request.lead), now_us, keep=True)
    elif len(request.add) + len(request.remove) > raft.config.members_max:
        raise InvalidArgument(f"a change names {raft.config.members_max} hosts at most")
    else:
        _propose(voter, request.add, request.remove, now_us)


def _propose(voter: Voter, add: tuple[HostId, ...], remove: tuple[HostId, ...], now_us: int) -> None:
    raft = voter.raft
    leading = raft.leading
    assert leading is not None, "only a leader may propose a membership change"
    if not leading.committed_own_term or raft.transferee != NO_REPLICA:
        raise Overloaded("the leader has just been elected, or is transferring leadership", retry_after_ms=_RETRY_MS)
    change = _change(voter, add, remove)
    _check_quorum(voter, change, now_us)
    raft.propose_membership(change, now_us)
    voter.raft.has_ready = True


def _is_in_flight(membership: Membership, add: HostId, remove: HostId) -> bool:
    """Returns whether ``membership`` is the result of adding ``add`` and removing ``remove``, or a step toward it."""
    added, removed = membership.replica_on(add), membership.replica_on(remove)
    if added in membership.staging and added != NO_REPLICA:
        return removed == NO_REPLICA if remove == NO_HOST else removed in membership.leaving
    joins = add == NO_HOST or added in membership.voters
    goes = removed not in membership.voters and removed not in membership.staging
    return joins and goes


def _change(voter: Voter, add: tuple[HostId, ...], remove: tuple[HostId, ...]) -> MembershipChange:
    membership, first = voter.raft.membership, next_replica(voter)
    for host in remove:
        if membership.replica_on(host) == NO_REPLICA:
            raise InvalidArgument(f"host {host} holds no replica of shard {voter.shard}")
    members = tuple([Member(first + number, host) for number, host in enumerate(add)])
    return MembershipChange(members, tuple([membership.replica_on(host) for host in remove]))


def next_replica(voter: Voter) -> ReplicaId:
    """Return an unused replica id for the shard: one above the highest in the log and the applied state.

    Replica ids are never reused (docs/protocol/members.md).
    """
    configurations = [voter.raft.membership, *voter.raft.configurations.since(0)]
    known = [member.replica for each in configurations for member in each.members]
    return max([*known, voter.machine.last_replica]) + 1


def _check_quorum(voter: Voter, change: MembershipChange, now_us: int) -> None:
    """Reject a change if the live voters would not be a majority of the new configuration.

    Added hosts count as live.
    """
    raft = voter.raft
    voters = [replica for replica in raft.membership.voters if replica not in change.remove]
    followers = live_followers(voter, now_us)
    live = {raft.replica, *(progress.replica for progress in followers if progress.has_answered)}
    silent = [replica for replica in voters if replica not in live]
    count = len(voters) + len(change.add)
    if voters and count - len(silent) <= count // 2:
        if any(progress.replica in silent for progress in followers):
            text = "the leader has just been elected and has not heard from all voters yet"
            raise Overloaded(text, retry_after_ms=_RETRY_MS)
        hosts = ", ".join(str(raft.membership.host_of(replica)) for replica in silent)
        raise Conflict(f"change refused: host {hosts} is unreachable, so the {count} new voters would have no quorum")
