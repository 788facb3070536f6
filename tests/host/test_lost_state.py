"""A replica whose disk lost acknowledged entries stops and logs that, without disrupting its group."""

from __future__ import annotations

import pytest

from shardraft.errors import NotLeader, Unavailable
from shardraft.host.events import PeerFrameReceived
from shardraft.host.messages import Round, RoundReply
from shardraft.raft.contact import QuiescentGroup
from shardraft.raft.messages import CommitAdvance, Heartbeat
from shardraft.raft.ready import StateLost
from shardraft.requests import Consistency
from shardraft.types import INTEGER_MAX
from tests.host.cluster import Cluster, Process
from tests.host.test_host import SHARD, follower_of, put, read, refusal


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster()
    cluster.run(3)
    return cluster


def write(cluster: Cluster, first: int, count: int) -> None:
    for request_id in range(first, first + count):
        put(cluster, cluster.leader_of(SHARD), request_id, b"k%d" % request_id)
        cluster.settle()


def losses(process: Process) -> list[StateLost]:
    return [event for event in process.log_events if isinstance(event, StateLost)]


def test_a_follower_whose_log_was_rolled_back_stops_and_the_other_replicas_continue(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    faulty = follower_of(cluster)
    write(cluster, 1, 3)
    earlier = faulty.store.logs[SHARD].copy()
    write(cluster, 10, 3)
    last_index = faulty.host.voters[SHARD].log.last_index
    faulty.store.logs[SHARD] = earlier
    faulty.start(cluster.now_us)
    cluster.run(3)
    [lost] = losses(faulty)
    assert (lost.shard, lost.index, lost.last_index) == (SHARD, last_index, earlier.last_index)
    stopped = faulty.host.voters[SHARD]
    assert stopped.stopped
    write(cluster, 50, 3)
    cluster.run(5)
    assert stopped.log.last_index == earlier.last_index
    assert leader.host.voters[SHARD].raft.leading is not None, "it disturbs nobody"
    assert [process for process in cluster.processes.values() if losses(process)] == [faulty]
    read(faulty, cluster, 70, b"k1", Consistency.STALE)
    cluster.settle()
    assert isinstance(refusal(cluster, faulty, 70), Unavailable)


def reveal_lost_entry(cluster: Cluster, process: Process, sender: int, term: int) -> None:
    """Deliver a heartbeat of ``term`` from host ``sender`` whose commit index is beyond the log of ``process``."""
    raft = process.host.voters[SHARD].raft
    from_replica = raft.membership.replica_on(sender)
    lost = Heartbeat(SHARD, term, from_replica, raft.replica, raft.log.last_index + 1, INTEGER_MAX)
    process.host.step(PeerFrameReceived(cluster.now_us, sender, (lost,)))


def test_a_replica_that_stops_applies_nothing_more(cluster: Cluster) -> None:
    sender, faulty = cluster.leader_of(SHARD).host.host, follower_of(cluster)
    write(cluster, 1, 1)
    voter = faulty.host.voters[SHARD]
    raft, last_applied = voter.raft, voter.machine.last_applied
    assert raft.commit_index == last_applied < raft.log.last_index, "it is not told yet that the write is committed"
    advance = CommitAdvance(SHARD, raft.term, raft.leader, raft.replica, raft.log.last_index)
    faulty.host.step(PeerFrameReceived(cluster.now_us, sender, (advance,)))
    reveal_lost_entry(cluster, faulty, sender, raft.term)
    cluster.settle()
    assert losses(faulty)
    assert voter.machine.last_applied == last_applied


def test_a_leader_that_stops_refuses_its_pending_reads(cluster: Cluster) -> None:
    leader, successor = cluster.leader_of(SHARD), follower_of(cluster)
    read(leader, cluster, 1, b"k", Consistency.LINEARIZABLE)
    leader.host.begin_turn(cluster.now_us)
    reveal_lost_entry(cluster, leader, successor.host.host, leader.host.voters[SHARD].raft.term + 1)
    cluster.settle()
    assert losses(leader)
    assert isinstance(refusal(cluster, leader, 1), NotLeader)


def test_host_level_rounds_do_not_count_for_a_stopped_replica(cluster: Cluster) -> None:
    sender, faulty = cluster.leader_of(SHARD).host.host, follower_of(cluster)
    raft, peer = faulty.host.voters[SHARD].raft, faulty.host.rounds._peer(sender)
    assert raft.quiescent_contact is peer.contact
    reveal_lost_entry(cluster, faulty, sender, raft.term)
    log_events = faulty.host.begin_turn(cluster.now_us).log_events
    assert any(isinstance(event, StateLost) for event in log_events)
    assert peer.contact.excepted == {SHARD}
    place, number = QuiescentGroup(SHARD, raft.term, raft.leader, raft.replica), peer.last_received + 1
    faulty.host.step(PeerFrameReceived(cluster.now_us, sender, (Round(number, 1, 0, (place,)),)))
    answers = dict(faulty.host.begin_turn(cluster.now_us).messages)[sender]
    assert RoundReply(number, 1, (SHARD,)) in answers
