"""Linearizable reads without log entries (thesis 6.4; docs/protocol/reads.md, "Linearizable reads")."""

from __future__ import annotations

import pytest

from shardraft.config import RaftConfig
from shardraft.errors import NotLeader, Overloaded
from shardraft.raft.core import Raft
from shardraft.raft.messages import AppendEntriesReply, Heartbeat, HeartbeatReply
from shardraft.raft.ready import ReadLost, ReadState, Role
from tests.raft.cluster import Cluster
from tests.raft.invariants import SHARD


def beats(raft: Raft) -> list[tuple[int, int]]:
    return [(each.to_replica, each.round) for each in raft.take_ready().messages if isinstance(each, Heartbeat)]


def answer(raft: Raft, follower: int, number: int, now_us: int) -> tuple[ReadState, ...]:
    raft.step(HeartbeatReply(SHARD, raft.term, follower, raft.replica, number), now_us)
    return raft.take_ready().read_states


def test_a_confirmed_read_uses_the_commit_index_at_its_arrival() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.read_index(77, cluster.now_us)
    cluster.propose(1, "later")
    assert beats(leader) == [(2, 1), (3, 1)]
    assert answer(leader, 2, 1, cluster.now_us) == (ReadState(77, 1),)
    assert answer(leader, 3, 1, cluster.now_us) == ()


def test_reads_of_one_turn_share_a_round() -> None:
    """docs/protocol/reads.md, "Linearizable reads": ReadIndex reads batched into one round per turn."""
    cluster = Cluster()
    leader = cluster.elect(1)
    for context in range(5):
        leader.read_index(context, cluster.now_us)
    assert beats(leader) == [(2, 1), (3, 1)]
    assert answer(leader, 3, 1, cluster.now_us) == tuple(ReadState(context, 1) for context in range(5))


def test_a_read_joins_the_first_round_sent_after_it_arrived() -> None:
    """docs/protocol/reads.md, "Linearizable reads": an older round proves nothing about the time since."""
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    beats(leader)
    leader.read_index(2, cluster.now_us)
    assert answer(leader, 2, 1, cluster.now_us) == (ReadState(1, 1),)
    assert answer(leader, 2, 2, cluster.now_us) == (ReadState(2, 1),)


def test_a_heartbeat_that_is_due_anyway_carries_the_reads() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    leader.tick(leader.deadline_us)
    assert beats(leader) == [(2, 1), (3, 1)]


def test_a_later_round_answers_the_reads_of_every_earlier_one() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    for context in (1, 2):
        leader.read_index(context, cluster.now_us)
        beats(leader)
    assert answer(leader, 2, 2, cluster.now_us) == (ReadState(1, 1), ReadState(2, 1))


def test_a_quorum_may_form_over_several_rounds() -> None:
    """Of five voters two must acknowledge the round or a later one."""
    cluster = Cluster((1, 2, 3, 4, 5))
    leader = cluster.elect(1)
    for context in (1, 2):
        leader.read_index(context, cluster.now_us)
        beats(leader)
    assert answer(leader, 2, 2, cluster.now_us) == ()
    assert answer(leader, 3, 1, cluster.now_us) == (ReadState(1, 1),)


def test_acknowledged_entries_do_not_answer_reads() -> None:
    """An acknowledgement may belong to entries that were sent before the read arrived."""
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    beats(leader)
    for follower in (2, 3):
        leader.step(AppendEntriesReply(SHARD, 1, follower, 1, True, 1), cluster.now_us)
    assert leader.take_ready().read_states == ()


def test_a_fresh_leader_answers_no_read_before_it_committed_in_its_term() -> None:
    """Thesis 6.4: a new leader does not yet know which entries are committed."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.propose(1, "committed by 1 only")
    for _ in range(2):
        cluster.turn()
        cluster.deliver_all()
    assert cluster.raft(1).commit_index == 2
    cluster.lose(1)
    cluster.isolate(1)
    leader = cluster.elect_without_stabilizing(2)
    assert leader.commit_index == 1
    leader.read_index(5, cluster.now_us)
    assert beats(leader) == []
    cluster.heartbeat(2)
    (state,) = cluster.nodes[2].read_states
    assert state == ReadState(5, 3)


def test_a_group_of_one_answers_at_once() -> None:
    cluster = Cluster((1,))
    cluster.campaign(1)
    cluster.stabilize()
    leader = cluster.raft(1)
    leader.read_index(5, cluster.now_us)
    assert leader.take_ready().read_states == (ReadState(5, 1),)


def test_a_group_of_one_waits_for_its_first_commit_too() -> None:
    cluster = Cluster((1,))
    cluster.campaign(1)
    cluster.nodes[1].take()
    cluster.nodes[1].persist()
    leader = cluster.raft(1)
    leader.read_index(5, cluster.now_us)
    cluster.nodes[1].take()
    assert cluster.nodes[1].read_states == []
    cluster.nodes[1].persist()
    assert leader.take_ready().read_states == (ReadState(5, 1),)


def test_a_change_of_term_voids_every_read() -> None:
    """This covers reads that wait for the term's first commit, for the next round, and for a round's replies.

    See docs/protocol/reads.md, "Linearizable reads".
    """
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    beats(leader)
    leader.read_index(2, cluster.now_us)
    leader.step(HeartbeatReply(SHARD, 2, 3, 1, 0), cluster.now_us)
    assert leader.take_ready().reads_lost == (ReadLost(1), ReadLost(2))
    fresh = Cluster()
    raft = fresh.elect_without_stabilizing(1)
    raft.read_index(3, fresh.now_us)
    raft.step(HeartbeatReply(SHARD, 2, 3, 1, 0), fresh.now_us)
    assert raft.take_ready().reads_lost == (ReadLost(3),)


def test_a_round_acknowledged_in_an_earlier_term_is_ignored() -> None:
    cluster = Cluster()
    cluster.elect(2)
    cluster.now_us += cluster.config.election_timeout_ms * 1000
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    assert beats(leader) == [(2, 1), (3, 1)]
    leader.step(HeartbeatReply(SHARD, leader.term - 1, 2, 1, 1), cluster.now_us)
    assert not leader.has_ready


def test_an_answer_to_a_round_of_an_earlier_term_acknowledges_no_round_of_this_one() -> None:
    """The same replica leads both terms, and the new term has a round with the same number as the delayed heartbeat."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.heartbeat(1)
    old = Heartbeat(SHARD, 1, 1, 3, 1, 1)
    cluster.isolate(1)
    cluster.run(1.2, paused=(2, 3))
    cluster.heal()
    leader = cluster.elect(1)
    assert leader.term == 2
    cluster.raft(3).step(old, cluster.now_us)
    (reply,) = cluster.raft(3).take_ready().messages
    assert reply == HeartbeatReply(SHARD, 2, 3, 1, 0)
    leader.read_index(5, cluster.now_us)
    assert beats(leader) == [(2, 1), (3, 1)]
    leader.step(reply, cluster.now_us)
    assert leader.take_ready().read_states == ()


def test_a_follower_refuses_reads_and_names_the_leader() -> None:
    cluster = Cluster()
    cluster.elect(1)
    with pytest.raises(NotLeader) as refusal:
        cluster.raft(2).read_index(1, cluster.now_us)
    assert refusal.value.leader == 1


def test_pending_reads_are_limited_and_answered_reads_free_capacity() -> None:
    """``read_indexes_max``: above it reads are refused as Overloaded."""
    cluster = Cluster(config=RaftConfig(read_indexes_max=2))
    leader = cluster.elect(1)
    leader.read_index(1, cluster.now_us)
    leader.read_index(2, cluster.now_us)
    with pytest.raises(Overloaded):
        leader.read_index(3, cluster.now_us)
    cluster.stabilize()
    assert cluster.nodes[1].read_states == [ReadState(1, 1), ReadState(2, 1)]
    leader.read_index(3, cluster.now_us)


def test_reads_that_wait_for_the_first_commit_are_bounded_too() -> None:
    cluster = Cluster(config=RaftConfig(read_indexes_max=1))
    leader = cluster.elect_without_stabilizing(1)
    leader.read_index(1, cluster.now_us)
    with pytest.raises(Overloaded):
        leader.read_index(2, cluster.now_us)
    cluster.heartbeat(1)
    assert (leader.role, cluster.nodes[1].read_states) == (Role.LEADER, [ReadState(1, 1)])


# A request for a proof as an acknowledgement (docs/protocol/reads.md, "An ask as an acknowledgement").


@pytest.mark.parametrize(("voters", "expected"), [(2, True), (3, True), (4, False), (5, False)])
def test_one_voter_confirms_its_leader_only_if_the_two_are_a_quorum(voters: int, expected: bool) -> None:
    leader = Cluster(tuple(range(1, voters + 1))).elect(1)
    assert leader.leading.is_confirmed_by(2, leader.term) == expected


@pytest.mark.parametrize(("replica", "term"), [(2, 0), (2, 2), (1, 1), (0, 1), (4, 1)])
def test_another_term_or_a_sender_that_is_no_other_voter_confirms_nothing(replica: int, term: int) -> None:
    leader = Cluster().elect(1)
    assert leader.term == 1
    assert not leader.leading.is_confirmed_by(replica, term)


def test_no_voter_confirms_a_leader_that_has_not_committed_in_its_term() -> None:
    cluster = Cluster()
    leader = cluster.elect_without_stabilizing(1)
    assert not leader.leading.is_confirmed_by(2, leader.term)
    cluster.run(0.3)
    assert leader.leading.is_confirmed_by(2, leader.term)


@pytest.mark.parametrize(("add", "remove"), [((), (3,)), ((4,), (3,)), ((4, 5), (1, 3))])
def test_no_voter_confirms_a_leader_at_any_step_of_a_membership_change(add, remove) -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    for replica in add:
        cluster.node(replica)
    cluster.change(1, add=add, remove=remove)
    assert not leader.membership_settled
    for _ in range(30):
        if leader.leading is not None:
            expected = leader.membership_settled and leader.is_voter
            assert leader.leading.is_confirmed_by(2, leader.term) == expected
        cluster.turn()
        cluster.deliver_all()
    assert leader.membership_settled


def test_a_voter_confirms_a_leader_that_is_transferring_its_leadership() -> None:
    cluster = Cluster()
    leader = cluster.elect(1)
    leader.transfer(3, cluster.now_us)
    assert leader.leading.is_confirmed_by(2, leader.term)
