"""``ReplicaHosts``: the host of each replica, including senders that are in no known configuration.

See docs/protocol/members.md, and thesis 4.1.
"""

from __future__ import annotations

import pytest

from shardraft.host.events import PeerFrameReceived
from shardraft.host.voter import UNCONFIRMED_MAX, ReplicaHosts
from shardraft.raft.membership import MembershipChange
from shardraft.raft.messages import AppendEntries, AppendEntriesReply, RequestVote, RequestVoteReply
from shardraft.raft.ready import Refused
from shardraft.types import NO_HOST
from tests.host.cluster import Cluster, Process
from tests.host.test_host import SHARD, follower_of, put

pytestmark = pytest.mark.replaces_code


class FakeGroup:
    """The part of ``Raft`` that ``ReplicaHosts`` uses.

    ``lookups`` counts the calls of ``host_of``. The members in ``uncommitted`` are not in a committed configuration.
    """

    def __init__(self, members: dict[int, int]) -> None:
        self.members = members
        self.uncommitted: set[int] = set()
        self.lookups = 0

    def committed_host_of(self, replica: int) -> int:
        return NO_HOST if replica in self.uncommitted else self.members.get(replica, NO_HOST)

    def host_of(self, replica: int) -> int:
        self.lookups += 1
        return self.members.get(replica, NO_HOST)


@pytest.fixture
def group() -> FakeGroup:
    return FakeGroup({1: 10, 2: 20})


@pytest.fixture
def roster(group: FakeGroup) -> ReplicaHosts:
    return ReplicaHosts(group)  # type: ignore[arg-type]  # The fake has every method that is called.


def test_the_host_of_a_member_is_looked_up_in_raft_once_and_then_cached(roster: ReplicaHosts, group: FakeGroup) -> None:
    assert [roster[1], roster[2], roster[1], roster[2]] == [10, 20, 10, 20]
    assert group.lookups == 2


def test_an_unknown_replica_has_no_host(roster: ReplicaHosts) -> None:
    assert roster[3] == NO_HOST
    assert len(roster) == 0, "nor is it remembered, so that lookups cost no memory"


def test_a_message_in_the_name_of_a_member_from_another_host_is_rejected(roster: ReplicaHosts) -> None:
    assert roster.accept_sender(1, 10, is_answer=False)
    assert not roster.accept_sender(1, 20, is_answer=False)
    assert roster[1] == 10


def test_an_unconfirmed_sender_maps_to_the_host_of_its_last_message(roster: ReplicaHosts) -> None:
    assert roster.accept_sender(3, 30, is_answer=False)
    assert roster[3] == 30
    assert roster.accept_sender(3, 40, is_answer=False)
    assert roster[3] == 40


def test_the_configuration_overrides_the_host_of_an_unconfirmed_sender(roster: ReplicaHosts, group: FakeGroup) -> None:
    roster.accept_sender(3, 30, is_answer=False)
    group.members[3] = 33
    roster.reconfigured()
    assert roster[3] == 33
    assert not roster.accept_sender(3, 30, is_answer=False)


def test_an_uncommitted_configuration_rejects_replies_but_not_leaders_or_candidates(
    roster: ReplicaHosts, group: FakeGroup
) -> None:
    group.uncommitted = {2}
    assert not roster.accept_sender(2, 30, is_answer=True)
    assert roster[2] == 20
    assert roster.accept_sender(2, 30, is_answer=False)
    assert roster[2] == 30, "it is answered where it spoke from"
    assert roster.accept_sender(2, 20, is_answer=True)
    assert roster[2] == 20, "its configuration may still be committed"


def test_unconfirmed_senders_are_kept_across_a_configuration_change(roster: ReplicaHosts) -> None:
    roster.accept_sender(3, 30, is_answer=False)
    roster.reconfigured()
    assert roster[3] == 30


def test_the_oldest_unconfirmed_sender_is_evicted_at_the_limit(roster: ReplicaHosts) -> None:
    for replica in range(100, 100 + UNCONFIRMED_MAX):
        roster.accept_sender(replica, 5, is_answer=False)
    roster.accept_sender(1_000, 5, is_answer=False)
    roster.accept_sender(1_001, 5, is_answer=False)
    assert [roster[replica] for replica in (100, 101, 102)] == [NO_HOST, NO_HOST, 5]
    assert len(roster) == UNCONFIRMED_MAX


# The same rules in a complete host.


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(hosts=4, shards=1)
    cluster.run(3)
    return cluster


def sent_to(cluster: Cluster, process: Process, host: int) -> list[object]:
    """Run one turn of ``process``, including its log write, and return the messages that it sends to ``host``."""
    turn = process.host.begin_turn(cluster.now_us)
    messages = list(turn.messages)
    if turn.log_batch is not None:
        process.store.commit_log([turn.log_batch])
        messages += process.host.finish_turn(turn.number, cluster.now_us).messages
    return [message for target, of_host in messages if target == host for message in of_host]


def deliver(cluster: Cluster, process: Process, host: int, message: object) -> None:
    process.host.step(PeerFrameReceived(cluster.now_us, host, (message,)))  # type: ignore[arg-type]


def test_a_follower_accepts_append_entries_from_a_leader_outside_its_configuration(cluster: Cluster) -> None:
    """ "A server accepts AppendEntries requests from a leader that is not part of the server's latest
    configuration" (thesis 4.1)."""
    follower = follower_of(cluster)
    voter = follower.host.voters[SHARD]
    raft = voter.raft
    append = AppendEntries(
        SHARD, raft.term + 1, 99, raft.replica, raft.log.last_index, raft.log.last_term, raft.commit_index, ()
    )
    deliver(cluster, follower, 9, append)
    [reply] = sent_to(cluster, follower, 9)
    assert isinstance(reply, AppendEntriesReply)
    assert (reply.to_replica, reply.success) == (99, True)


def test_a_voter_grants_its_vote_to_a_candidate_outside_its_configuration(cluster: Cluster) -> None:
    """ "A server grants its vote to a candidate that is not part of its current latest configuration"."""
    follower = follower_of(cluster)
    raft = follower.host.voters[SHARD].raft
    request = RequestVote(
        SHARD, raft.term + 1, 99, raft.replica, raft.log.last_index, raft.log.last_term, transfer=True
    )
    deliver(cluster, follower, 9, request)
    replies = sent_to(cluster, follower, 9)
    assert [reply.vote_granted for reply in replies if isinstance(reply, RequestVoteReply)] == [True]


def test_a_message_in_the_name_of_the_leader_from_another_host_is_refused(cluster: Cluster) -> None:
    leader, follower = cluster.leader_of(SHARD).host.voters[SHARD].raft, follower_of(cluster)
    raft = follower.host.voters[SHARD].raft
    follower.host.begin_turn(cluster.now_us)
    append = AppendEntries(
        SHARD, raft.term + 1, leader.replica, raft.replica, raft.log.last_index, raft.log.last_term, 0, ()
    )
    deliver(cluster, follower, 9, append)
    turn = follower.host.begin_turn(cluster.now_us)
    assert raft.term == leader.term
    assert [type(event) for event in turn.log_events] == [Refused]


def test_a_leader_sends_nothing_to_a_removed_replica(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    voter = leader.host.voters[SHARD]
    removed = next(m for m in voter.raft.membership.members if m.replica != voter.raft.replica)
    voter.raft.propose_membership(MembershipChange(remove=(removed.replica,)), cluster.now_us)
    leader.host.touch(voter)
    cluster.run(2)
    assert voter.raft.membership_settled
    assert removed.replica not in voter.raft.membership.voters
    put(cluster, leader, 7, b"k")
    assert sent_to(cluster, leader, removed.host) == []
