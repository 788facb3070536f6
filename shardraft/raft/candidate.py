"""The two phases of an election: the pre-vote, which changes no term, and the vote (section 5.2; thesis 9.6)."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from shardraft.raft.follower import Follower
from shardraft.raft.membership import VoteResult
from shardraft.raft.messages import (
    AppendEntries,
    CommitAdvance,
    Heartbeat,
    RequestPreVote,
    RequestPreVoteReply,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from shardraft.raft.ready import Role
from shardraft.raft.role import RoleState, other_voters, result_of
from shardraft.types import NO_REPLICA, ReplicaId

if TYPE_CHECKING:
    from shardraft.raft.core import Raft


class ElectionState(RoleState):
    """The base class of pre-candidates and candidates: counts votes, times out, and yields to a leader of the term."""

    __slots__ = ("votes",)

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self.votes: dict[ReplicaId, bool] = {}
        raft.deadline_us = raft.now_us + raft.draw_election_timeout_us()

    def result(self) -> VoteResult:
        """Return the outcome of the votes so far, under this replica's latest configuration."""
        return result_of(self.raft, self.votes)

    def on_deadline(self) -> None:
        """Start a new pre-vote because the election timed out, or become a follower if campaigning is not allowed.

        An election cannot time out before the candidate's vote is durable, because no other voter has been asked yet.
        """
        raft = self.raft
        if not raft.vote_is_persisted:
            raft.deadline_us = raft.now_us + raft.draw_election_timeout_us()
        elif raft.may_campaign() and not raft.lease_blocks_votes:
            raft.become_pre_candidate(hint=False)
        else:
            raft.become_follower(raft.term, NO_REPLICA, "may not campaign")

    def append_entries(self, message: AppendEntries) -> None:
        """Become a follower of the sender, which leads this term, and process its entries (section 5.2)."""
        self._follow(message.from_replica).append_entries(message)

    def commit_advance(self, message: CommitAdvance) -> None:
        """Become a follower of the sender, which leads this term, and process its commit index."""
        self._follow(message.from_replica).commit_advance(message)

    def heartbeat(self, message: Heartbeat) -> None:
        """Become a follower of the sender, which leads this term, and process its heartbeat."""
        self._follow(message.from_replica).heartbeat(message)

    def timeout_now(self, message: TimeoutNow) -> None:
        """Accept a leadership transfer from this term's leader, and campaign in the next term."""
        self._follow(message.from_replica).timeout_now(message)

    def _follow(self, leader: ReplicaId) -> Follower:
        raft = self.raft
        raft.become_follower(raft.term, leader, "the term has a leader")
        assert isinstance(raft.state, Follower)
        return raft.state


class PreCandidate(ElectionState):
    """Runs a pre-vote, and increments its term only once a quorum has granted it.

    When a leader's process dies, all followers see its connections close at about the same time, and start *early*
    pre-votes without waiting for the election timeout. If two of these compete with equal logs, the lower replica id
    has priority. Other pre-votes have no such priority, because a replica that cannot win could then permanently keep
    others from winning.
    """

    role: ClassVar[Role] = Role.PRE_CANDIDATE
    __slots__ = ("_hint",)

    def __init__(self, raft: Raft, hint: bool) -> None:
        super().__init__(raft)
        self._hint = hint

    def request_pre_votes(self) -> None:
        """Send a pre-vote request to every other voter. The requests do not wait for any disk write."""
        self.votes[self.raft.replica] = True
        for voter in other_voters(self.raft):
            self._request_pre_vote(voter)
        self._decide()

    def _request_pre_vote(self, voter: ReplicaId) -> None:
        raft, log = self.raft, self.raft.log
        about = (raft.shard, raft.term + 1, raft.replica, voter, log.last_index, log.last_term, self._hint)
        raft.send(RequestPreVote(*about))

    def start_early_pre_vote(self, voter: ReplicaId) -> None:
        """Repeat the pre-vote request to ``voter``, which may have rejected it before noticing the leader's failure."""
        self.votes.pop(voter, None)
        self._request_pre_vote(voter)

    def count_pre_vote(self, message: RequestPreVoteReply) -> None:
        """Count a pre-vote reply. A grant for any term but the next belongs to an earlier pre-vote, and is ignored."""
        if message.vote_granted and message.term != self.raft.term + 1:
            return
        self.votes[message.from_replica] = message.vote_granted
        self._decide()

    def wins_tie(self, message: RequestPreVote) -> bool:
        """Returns whether this replica's pre-vote has priority over the competing pre-vote in ``message``.

        It does if a closed connection to the leader started both, the logs are equal, and this replica has the lower
        id.
        """
        log = self.raft.log
        equal = (message.last_log_term, message.last_log_index) == (log.last_term, log.last_index)
        return self._hint and message.hint and equal and self.raft.replica < message.from_replica

    def granted_pre_vote(self) -> None:
        """Yield to the replica that was just granted a pre-vote, if a closed leader connection started this
        pre-vote.
        """
        if self._hint:
            self.raft.become_follower(self.raft.term, NO_REPLICA, "another asks early too")

    def granted_vote(self) -> None:
        """Abandon the pre-vote in favor of the candidate that received this term's vote."""
        self.raft.become_follower(self.raft.term, NO_REPLICA, "voted for another")

    def _decide(self) -> None:
        result, raft = self.result(), self.raft
        if result is VoteResult.WON and raft.may_campaign():
            raft.become_candidate(transfer=False)
        elif result is VoteResult.WON:
            # The replica cannot lead at present, for example because it began to install a snapshot.
            raft.become_follower(raft.term, NO_REPLICA, "may not campaign")
        elif result is VoteResult.LOST:
            raft.become_follower(raft.term, NO_REPLICA, "lost the pre-vote")


class Candidate(ElectionState):
    """Campaigns in a new term. It cannot win, and its own vote is not counted, until its term and vote are durable."""

    role: ClassVar[Role] = Role.CANDIDATE
    __slots__ = ()

    def campaign(self, transfer: bool) -> None:
        """Request a vote from every other voter.

        The requests are sent once this replica's term and vote are durable.
        """
        raft, log = self.raft, self.raft.log
        for voter in other_voters(raft):
            raft.send_after_persist(
                RequestVote(raft.shard, raft.term, raft.replica, voter, log.last_index, log.last_term, transfer)
            )

    def term_persisted(self) -> None:
        """Count this replica's own vote, which has become durable together with its term."""
        self.votes[self.raft.replica] = True
        self.raft.votes = self.votes
        self._decide()

    def count_vote(self, message: RequestVoteReply) -> None:
        """Record a granted or rejected vote. The quorum calculation ignores replicas that are not voters."""
        self.votes[message.from_replica] = message.vote_granted
        self._decide()

    def _decide(self) -> None:
        result, raft = self.result(), self.raft
        if result is VoteResult.WON and raft.term_is_persisted:
            raft.become_leader()
        elif result is VoteResult.LOST:
            raft.become_follower(raft.term, NO_REPLICA, "lost the election")
