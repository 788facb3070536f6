"""Followers get the commit index with the next entries, or on its own if none are sent within ``commit_push_ms``."""

from __future__ import annotations

import pytest

from shardraft.config import RaftConfig
from shardraft.raft.messages import AppendEntries, CommitAdvance
from tests.raft.cluster import Cluster

PUSH_US = 2_000


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(config=RaftConfig(commit_push_ms=PUSH_US // 1000))
    cluster.elect(1)
    cluster.settle()
    return cluster


def committed(cluster: Cluster) -> list[int]:
    return [cluster.raft(replica).commit_index for replica in (1, 2, 3)]


def test_a_commit_index_is_sent_alone_after_the_wait_and_not_before(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    assert committed(cluster) == [entry.index, entry.index - 1, entry.index - 1]
    assert leader.deadline_us == cluster.now_us + PUSH_US
    leader.tick(leader.deadline_us - 1)
    assert not leader.has_ready
    cluster.now_us = leader.deadline_us
    leader.tick(leader.deadline_us)
    pushed = [message for message in leader.take_ready().messages if isinstance(message, CommitAdvance)]
    assert [(message.to_replica, message.commit_index) for message in pushed] == [(2, entry.index), (3, entry.index)]
    assert leader.deadline_us > cluster.now_us + PUSH_US, "the next is the heartbeat's"


def test_entries_carry_the_commit_index_so_no_notification_is_sent(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    cluster.propose(1, "b")
    messages = leader.take_ready().messages
    assert [message.leader_commit for message in messages if isinstance(message, AppendEntries)] == [entry.index] * 2
    leader.tick(leader.deadline_us)
    assert not any(isinstance(message, CommitAdvance) for message in leader.take_ready().messages)


def test_a_follower_that_acknowledges_late_is_notified_too(cluster: Cluster) -> None:
    """The entry was committed before the leader knew that this follower has it."""
    leader = cluster.raft(1)
    cluster.cuts |= {(3, 1)}
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    cluster.now_us = leader.deadline_us
    leader.tick(cluster.now_us)
    cluster.stabilize()
    assert committed(cluster) == [entry.index, entry.index, entry.index - 1]
    cluster.heal()
    cluster.now_us = leader.deadline_us
    leader.tick(cluster.now_us)  # The heartbeat reply makes the leader probe for the lost acknowledgement.
    cluster.stabilize()
    cluster.now_us = leader.deadline_us
    leader.tick(cluster.now_us)
    cluster.stabilize()
    assert committed(cluster) == [entry.index] * 3


def test_the_next_heartbeat_repeats_a_lost_notification(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    cluster.now_us = leader.deadline_us
    leader.tick(cluster.now_us)
    cluster.lose(1)
    assert committed(cluster) == [entry.index, entry.index - 1, entry.index - 1]
    cluster.now_us = leader.deadline_us
    leader.tick(cluster.now_us)
    cluster.stabilize()
    assert committed(cluster) == [entry.index] * 3


def test_a_commit_notification_gets_no_reply(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    cluster.propose(1, "a")
    cluster.stabilize()
    leader.tick(leader.deadline_us)
    messages = leader.take_ready().messages
    assert len(messages) == 2
    for message in messages:
        follower = cluster.raft(message.to_replica)
        follower.step(message, cluster.now_us)
        assert not follower.has_ready


def piggyback(cluster: Cluster, hosts: set[int]) -> list[tuple[int, int]]:
    """Return the (follower, commit index) pairs that the leader piggybacks on frames to ``hosts``."""
    leading = cluster.raft(1).leading
    assert leading is not None
    return [(message.to_replica, message.commit_index) for message in leading.push.piggyback(hosts)]


def test_the_commit_index_is_piggybacked_only_to_the_given_hosts(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    assert piggyback(cluster, {2, 3}) == [], "they know all of it"
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    assert piggyback(cluster, {1, 4}) == []
    assert piggyback(cluster, {3}) == [(3, entry.index)]
    assert piggyback(cluster, {3}) == [], "it was told"
    leader.tick(leader.deadline_us)
    alone = [message.to_replica for message in leader.take_ready().messages if isinstance(message, CommitAdvance)]
    assert alone == [2]


def test_no_notification_is_due_after_piggybacking_to_all_followers(cluster: Cluster) -> None:
    leader = cluster.raft(1)
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    assert piggyback(cluster, {2, 3}) == [(2, entry.index), (3, entry.index)]
    assert leader.deadline_us > cluster.now_us + PUSH_US, "the next is the heartbeat's"


def test_a_notification_never_exceeds_what_the_follower_acknowledged(cluster: Cluster) -> None:
    """A follower treats a commit index beyond its log as proof of lost data.

    See docs/protocol/identity.md, "Lost state".
    """
    cluster.cuts |= {(3, 1)}
    entry = cluster.propose(1, "a")
    cluster.stabilize()
    assert piggyback(cluster, {2, 3}) == [(2, entry.index)]
