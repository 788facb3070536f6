"""The behavior that all roles share: answering vote requests, and handling stale or impossible messages."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from shardraft.raft.contact import Contact, QuiescentGroup
from shardraft.raft.membership import VoteResult, quorum_vote
from shardraft.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    RequestPreVote,
    RequestPreVoteReply,
    RequestVote,
    RequestVoteReply,
    ShardMessage,
)
from shardraft.raft.ready import Role
from shardraft.types import NO_REPLICA, ReplicaId

if TYPE_CHECKING:
    from shardraft.raft.core import Raft


class RoleState:
    """The base class of the roles. A role object owns the state that only its role needs; ``raft`` owns the rest.

    Each role transition creates a new object. ``table.HANDLERS`` maps each message type to a method of the role.
    """

    role: ClassVar[Role]
    __slots__ = ("raft",)

    def __init__(self, raft: Raft) -> None:
        self.raft = raft

    def on_deadline(self) -> None:
        """Handle the expiry of ``Raft.deadline_us``. Every role must set the next deadline."""
        raise NotImplementedError

    def has_live_leader(self) -> bool:
        """Returns whether this replica has a live leader, and so must not support an election (thesis 4.2.3, 9.6)."""
        return False

    def quiesce_on(self, contact: Contact, group: QuiescentGroup) -> bool:
        """Become quiescent and rely on ``contact``, if this replica is the follower that ``group`` names.

        Returns whether the replica is quiescent as a result.
        """
        return False

    def wake(self) -> None:
        """End quiescence, if the replica is quiescent."""

    def contact_silent(self) -> None:
        """Handle the silence of the host on whose rounds a quiescent follower relies."""

    def membership_changed(self) -> None:
        """Update the role's state after another configuration has taken effect."""

    def pre_vote_requested(self, replica: ReplicaId) -> None:
        """React to a pre-vote request from ``replica``, whether or not it is granted."""

    def wins_tie(self, message: RequestPreVote) -> bool:
        """Returns whether this replica's own pre-vote has priority over the competing pre-vote in ``message``."""
        return False

    def granted_vote(self) -> None:
        """React to having granted the current term's vote to another replica."""

    def answer_pre_vote(self, message: RequestPreVote) -> None:
        """Grant or reject a pre-vote, without changing the term or the vote (thesis 9.6).

        A grant requires that the requested term is higher than this replica's, that the sender's log is up to date, and
        that this replica has no live leader. An early pre-vote (``hint``) follows the same rule; a leader whose
        connection has closed is not live. With leases on, no pre-vote is granted while the leader may hold a lease.
        Nor is one granted before this replica's term and vote are durable: on slow disks, each election would
        otherwise be replaced by the next before it ends.

        If the sender of an early pre-vote is the worse candidate, this replica starts its own pre-vote or repeats its
        request. The sender may have rejected an earlier request because it had not yet noticed the leader's failure.
        """
        raft = self.raft
        is_better = not raft.log_is_up_to_date(message) or self.wins_tie(message)
        is_free = raft.vote_is_persisted and not self.has_live_leader() and not raft.lease_blocks_votes
        granted = message.term > raft.term and not is_better and is_free
        if granted:
            self.granted_pre_vote()
        self.pre_vote_requested(message.from_replica)
        term = message.term if granted else raft.term
        raft.send(RequestPreVoteReply(raft.shard, term, raft.replica, message.from_replica, granted))
        if message.hint and is_better and not self.has_live_leader():
            self.start_early_pre_vote(message.from_replica)

    def start_early_pre_vote(self, voter: ReplicaId) -> None:
        """Start a pre-vote before the election timeout, because this replica is a better candidate than ``voter``.

        ``voter`` has just requested a pre-vote after losing its connection to the leader. A pre-candidate repeats its
        own request to ``voter`` instead.
        """

    def granted_pre_vote(self) -> None:
        """React to having granted a pre-vote to another replica."""

    def answer_vote(self, message: RequestVote) -> None:
        """Grant at most one vote per term, to the first candidate whose log is up to date (sections 5.2, 5.4.1).

        No new vote is granted if the term already has a leader, since no other candidate can win it. Nor is one granted
        while a leader may hold a lease, unless that leader ended the lease by transferring its leadership.
        """
        raft = self.raft
        free = raft.voted_for == NO_REPLICA and raft.leader == NO_REPLICA
        free = free and (message.transfer or not raft.lease_blocks_votes)
        granted = (free or raft.voted_for == message.from_replica) and raft.log_is_up_to_date(message)
        if granted:
            raft.voted_for = message.from_replica
            self.granted_vote()
        raft.send_after_persist(RequestVoteReply(raft.shard, raft.term, raft.replica, message.from_replica, granted))

    def count_late_vote(self, message: RequestVoteReply) -> None:
        """Count a vote for a campaign of this term that has timed out, and lead if it completes a quorum."""
        raft = self.raft
        if not raft.votes:
            return
        raft.votes[message.from_replica] = message.vote_granted
        if result_of(raft, raft.votes) is VoteResult.WON and raft.may_campaign():
            raft.become_leader()

    # Messages of an earlier term. The higher term in the reply makes the sender step down (section 5.1).

    def refuse_stale_vote(self, message: RequestVote) -> None:
        """Reject a vote request of an earlier term."""
        raft = self.raft
        raft.send_after_persist(RequestVoteReply(raft.shard, raft.term, raft.replica, message.from_replica, False))

    def refuse_stale_entries(self, message: AppendEntries) -> None:
        """Reject entries from a deposed leader."""
        raft = self.raft
        raft.send_after_persist(
            AppendEntriesReply(raft.shard, raft.term, raft.replica, message.from_replica, False, message.prev_log_index)
        )

    def answer_stale_heartbeat(self, message: Heartbeat) -> None:
        """Reply to a deposed leader's heartbeat with the current term, so that it steps down.

        The reply must acknowledge no round. By the time it arrives, the sender may lead the current term and have sent
        a round with the same number, which this replica never received.
        """
        raft = self.raft
        raft.send_after_term_persist(HeartbeatReply(raft.shard, raft.term, raft.replica, message.from_replica, 0))

    def ignore(self, message: ShardMessage) -> None:
        """Drop a message that arrives too late to matter in this role."""

    def forbid(self, message: ShardMessage) -> None:
        """Reject a message that would imply two leaders in one term."""
        self.raft.refuse(f"{type(message).__name__} in the same term reached a {self.role.value}")


def result_of(raft: Raft, votes: dict[ReplicaId, bool]) -> VoteResult:
    """Return the outcome of ``votes`` under the replica's latest configuration."""
    return quorum_vote(raft.membership.voters, raft.membership.voters_outgoing, votes)


def other_voters(raft: Raft) -> list[ReplicaId]:
    """Return the old and new voters of the configuration, except this replica, in ascending order."""
    membership = raft.membership
    both = {*membership.voters, *membership.voters_outgoing}
    return sorted(both - {raft.replica})
