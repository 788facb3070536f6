"""A replica that has lost acknowledged state logs ``StateLost``, and does not reply to the leader.

See docs/protocol/identity.md, "Lost state".
"""

from __future__ import annotations

import pytest

from shardraft.raft.messages import AppendEntries, CommitAdvance, Heartbeat
from shardraft.raft.ready import HardState, StateLost
from tests.raft.cluster import Cluster
from tests.raft.invariants import SHARD


@pytest.fixture
def cluster() -> Cluster:
    """A cluster in which replica 1 leads term 1, and replica 2 has acknowledged entries 1 to 3."""
    cluster = Cluster()
    cluster.elect(1)
    cluster.propose(1, "a")
    cluster.propose(1, "b")
    cluster.stabilize()
    assert cluster.raft(2).log.last_index == 3
    return cluster


@pytest.mark.parametrize("message", [Heartbeat(SHARD, 1, 1, 2, 4, 9), CommitAdvance(SHARD, 1, 1, 2, 4)])
def test_a_commit_index_beyond_the_log_reveals_lost_entries(
    cluster: Cluster, message: Heartbeat | CommitAdvance
) -> None:
    raft = cluster.raft(2)
    raft.step(message, cluster.now_us)
    ready = raft.take_ready()
    assert ready.log_events == (StateLost(SHARD, 1, 4, 3),)
    assert not ready.messages
    assert not ready.messages_after_persist
    assert raft.commit_index == 3


def test_a_commit_index_in_an_unknown_term_reveals_a_lost_hard_state(cluster: Cluster) -> None:
    """The log is complete, but the hard state is outdated, so the vote in term 1 is lost."""
    cluster.nodes[2].disk.hard_state = HardState(0, 0, 0)
    cluster.nodes[2].restart()
    raft = cluster.raft(2)
    assert (raft.term, raft.log.last_index) == (1, 3)
    raft.step(Heartbeat(SHARD, 1, 1, 2, 3, 9), cluster.now_us)
    log_events = raft.take_ready().log_events
    assert StateLost(SHARD, 1, 3, 3) in log_events


def test_a_restart_with_all_acknowledged_state_reports_no_loss(cluster: Cluster) -> None:
    cluster.nodes[2].restart()
    raft = cluster.raft(2)
    raft.step(Heartbeat(SHARD, 1, 1, 2, 3, 9), cluster.now_us)
    ready = raft.take_ready()
    assert not any(isinstance(log_event, StateLost) for log_event in ready.log_events)
    assert raft.commit_index == 3


def test_a_new_term_reports_no_loss_before_or_after_its_first_acknowledgement(cluster: Cluster) -> None:
    raft = cluster.raft(2)
    raft.step(Heartbeat(SHARD, 2, 3, 2, 0, 1), cluster.now_us)
    raft.step(AppendEntries(SHARD, 2, 3, 2, 3, 1, 3), cluster.now_us)
    raft.step(Heartbeat(SHARD, 2, 3, 2, 3, 2), cluster.now_us)
    assert not any(isinstance(log_event, StateLost) for log_event in raft.take_ready().log_events)
    assert raft.term == 2


def test_a_heartbeat_from_a_second_leader_of_the_term_reports_no_loss(cluster: Cluster) -> None:
    raft = cluster.raft(2)
    raft.step(Heartbeat(SHARD, 1, 3, 2, 4, 9), cluster.now_us)
    assert not any(isinstance(log_event, StateLost) for log_event in raft.take_ready().log_events)
