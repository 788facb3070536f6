"""A closed connection to the leader starts an early pre-vote (docs/protocol/raft.md, "Early pre-votes")."""

from __future__ import annotations

import pytest

from shardraft.raft.messages import RequestPreVote, RequestPreVoteReply, RequestVote
from shardraft.raft.ready import Role
from tests.raft.cluster import ONE_SECOND_US, Cluster
from tests.raft.invariants import SHARD

MILLISECOND_US = 1000


def test_a_closed_connection_to_the_leader_starts_an_early_pre_vote() -> None:
    """docs/protocol/raft.md, "Early pre-votes": after a random wait of 0 to ``pre_vote_hint_ms_max``."""
    cluster = Cluster()
    cluster.elect(1)
    raft = cluster.raft(2)
    timer_us = raft.deadline_us
    cluster.disconnect(2, 1)
    assert cluster.now_us <= raft.deadline_us <= cluster.now_us + 30 * MILLISECOND_US < timer_us
    raft.tick(raft.deadline_us)
    (first, _) = raft.take_ready().messages
    assert first == RequestPreVote(SHARD, 2, 2, 1, 1, 1, hint=True)


def test_only_the_leaders_connection_matters_to_a_follower() -> None:
    """docs/protocol/raft.md, "Early pre-votes": the failure of another follower starts no pre-vote."""
    cluster = Cluster()
    cluster.elect(1)
    timer_us = cluster.raft(2).deadline_us
    cluster.disconnect(2, 3)
    assert cluster.raft(2).deadline_us == timer_us


def test_reconnecting_cancels_the_early_pre_vote() -> None:
    cluster = Cluster()
    cluster.elect(1)
    timer_us = cluster.raft(2).deadline_us
    cluster.disconnect(2, 1)
    cluster.raft(2).peer_connected(1, cluster.now_us)
    assert cluster.raft(2).deadline_us == timer_us


def test_a_voter_that_is_connected_to_the_leader_rejects_an_early_pre_vote() -> None:
    """docs/protocol/raft.md, "Early pre-votes": a voter with a live leader rejects the request."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.disconnect(2, 1)
    cluster.raft(2).tick(cluster.raft(2).deadline_us)
    cluster.stabilize()
    assert (cluster.raft(2).role, cluster.raft(2).term) == (Role.FOLLOWER, 1)
    cluster.heartbeat(1)
    assert cluster.raft(2).leader == 1


def test_a_dead_leader_is_replaced_quickly_when_all_connections_to_it_close() -> None:
    """Its followers start a pre-vote at once instead of waiting out the timer.

    See docs/protocol/raft.md, "Early pre-votes".
    """
    for seed in range(20):
        cluster = Cluster(seed=seed)
        cluster.elect(1)
        cluster.isolate(1)
        for replica in (2, 3):
            cluster.disconnect(replica, 1)
        cluster.run(0.05, paused=(1,))
        assert [replica for replica in cluster.leaders() if replica != 1] != [], seed


@pytest.mark.parametrize("first", [2, 3])
@pytest.mark.parametrize("has_more", [False, True], ids=["equal logs", "the first has more"])
def test_staggered_disconnects_elect_a_leader_without_an_election_timeout(first: int, has_more: bool) -> None:
    """The second replica rejects the first pre-vote, and its own pre-vote may then lose, so the first must be
    repeated.
    """
    cluster = Cluster()
    cluster.elect(1)
    other = 5 - first
    if has_more:
        cluster.isolate(other)
        cluster.propose(1, "only on the first")
        cluster.stabilize()
        cluster.heal()
    cluster.isolate(1)
    cluster.disconnect(first, 1)
    cluster.now_us = cluster.raft(first).deadline_us
    cluster.raft(first).tick(cluster.now_us)
    cluster.stabilize()
    assert cluster.raft(first).role is Role.PRE_CANDIDATE, "the other still hears the leader, as far as it knows"
    cluster.disconnect(other, 1)
    cluster.run(0.05, paused=(1,))
    assert [replica for replica in cluster.leaders() if replica != 1] != []


def test_granting_an_early_pre_vote_cancels_the_voters_own() -> None:
    """Two simultaneous candidates would split the vote, and lose an entire election timeout."""
    cluster = Cluster()
    cluster.elect(1)
    for replica in (2, 3):
        cluster.disconnect(replica, 1)
    voter = cluster.raft(3)
    early_us = voter.deadline_us
    voter.step(RequestPreVote(SHARD, 2, 2, 3, 1, 1, hint=True), cluster.now_us)
    assert voter.take_ready().messages == (RequestPreVoteReply(SHARD, 2, 3, 2, True),)
    assert voter.deadline_us > early_us + 100 * MILLISECOND_US


def test_the_lower_replica_id_wins_simultaneous_early_pre_votes() -> None:
    """Otherwise both would win the pre-vote, and then split the vote."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(1)
    for replica in (3, 2):
        cluster.disconnect(replica, 1)
    cluster.now_us += 30 * MILLISECOND_US
    for replica in (3, 2):
        cluster.raft(replica).tick(cluster.now_us)
    assert [cluster.raft(replica).role for replica in (2, 3)] == [Role.PRE_CANDIDATE] * 2
    cluster.stabilize()
    assert (cluster.raft(2).role, cluster.raft(3).role) == (Role.LEADER, Role.FOLLOWER)


def test_the_more_up_to_date_log_wins_simultaneous_early_pre_votes() -> None:
    """Section 5.4.1: the replica with the older log could not win the election."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.isolate(2)
    cluster.propose(1, "only on 3")
    cluster.stabilize()
    cluster.heal()
    cluster.isolate(1)
    for replica in (2, 3):
        cluster.disconnect(replica, 1)
    cluster.now_us += 30 * MILLISECOND_US
    for replica in (2, 3):
        cluster.raft(replica).tick(cluster.now_us)
    cluster.stabilize()
    assert (cluster.raft(2).role, cluster.raft(3).role) == (Role.FOLLOWER, Role.LEADER)


def test_a_pre_candidate_that_grants_a_vote_abandons_its_pre_vote() -> None:
    """Section 5.2: the voter gives the candidate an election timeout to win."""
    cluster = Cluster()
    cluster.prepare(1, (), current_term=3)
    cluster.campaign(1)
    raft = cluster.raft(1)
    assert raft.role is Role.PRE_CANDIDATE
    raft.step(RequestVote(SHARD, 3, 2, 1, 0, 0), cluster.now_us)
    assert (raft.role, raft.voted_for) == (Role.FOLLOWER, 2)
    assert raft.deadline_us >= cluster.now_us + ONE_SECOND_US // 2


def test_a_pre_vote_won_during_a_snapshot_install_starts_no_election() -> None:
    for installs, role in ((True, Role.FOLLOWER), (False, Role.CANDIDATE)):
        cluster = Cluster()
        raft = cluster.raft(1)
        cluster.campaign(1)
        assert raft.role is Role.PRE_CANDIDATE
        assert not installs or raft.begin_restore(5, 1)
        raft.step(RequestPreVoteReply(SHARD, 1, 2, 1, True), cluster.now_us)
        assert (raft.role, raft.term) == (role, 0 if installs else 1)
