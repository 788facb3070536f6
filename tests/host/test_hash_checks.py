"""Replicas compare their rolling hashes at equal indexes. A replica that differs from its leader stops and logs that.

See docs/protocol/log.md, "Comparing replicas".
"""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import NotLeader, Unavailable
from shardraft.host.events import PeerFrameReceived
from shardraft.host.messages import HashCheck
from shardraft.host.replica import HashChecker
from shardraft.host.turn import ReplicaStopped
from shardraft.kv.state_machine import HASH_CHECKS_MAX
from shardraft.raft.ready import Refused
from shardraft.requests import Consistency, StatusReply, StatusRequest
from shardraft.types import TERM_MAX
from tests.host.cluster import Cluster, Process
from tests.host.test_host import SHARD, follower_of, put, read, refusal

EVERY = 4


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(config=HostConfig(limits=Limits(hash_check_entries=EVERY)))
    cluster.run(3)
    return cluster


def write(cluster: Cluster, first: int, count: int) -> None:
    for request_id in range(first, first + count):
        put(cluster, cluster.leader_of(SHARD), request_id, b"k%d" % request_id)
        cluster.settle()


def stops(process: Process) -> list[ReplicaStopped]:
    return [event for event in process.log_events if isinstance(event, ReplicaStopped)]


def test_replicas_with_equal_hashes_keep_running(cluster: Cluster) -> None:
    write(cluster, 1, 3 * EVERY)
    hashes = [process.host.voters[SHARD].machine.hash_checks for process in cluster.processes.values()]
    assert len(hashes[0]) >= 2
    assert hashes[0] == hashes[1] == hashes[2]
    assert not any(stops(process) for process in cluster.processes.values())


def test_a_diverged_follower_stops_and_the_other_replicas_continue(cluster: Cluster) -> None:
    leader, faulty = cluster.leader_of(SHARD), follower_of(cluster)
    write(cluster, 1, EVERY)
    faulty.host.voters[SHARD].machine.applied_hash ^= 1
    write(cluster, 10, 2 * EVERY)
    [stop] = stops(faulty)
    assert (stop.shard, stop.index % EVERY, stop.host) == (SHARD, 0, leader.host.host)
    stopped = faulty.host.voters[SHARD]
    last_index, last_applied = stopped.log.last_index, stopped.machine.last_applied
    write(cluster, 50, EVERY)
    cluster.run(5)
    assert (stopped.log.last_index, stopped.machine.last_applied) == (last_index, last_applied)
    assert leader.host.voters[SHARD].machine.last_applied > last_applied
    assert leader.host.voters[SHARD].raft.leading is not None, "a stopped replica disturbs nobody"
    assert [process for process in cluster.processes.values() if stops(process)] == [faulty]


def test_a_stopped_replica_refuses_requests_and_reports_its_role_as_stopped(cluster: Cluster) -> None:
    faulty = follower_of(cluster)
    faulty.host.voters[SHARD].machine.applied_hash ^= 1
    write(cluster, 1, 2 * EVERY)
    assert stops(faulty)
    read(faulty, cluster, 70, b"k1", Consistency.STALE)
    cluster.settle()
    assert isinstance(refusal(cluster, faulty, 70), Unavailable)
    put(cluster, faulty, 71, b"k")
    cluster.settle()
    assert isinstance(refusal(cluster, faulty, 71), NotLeader)
    cluster.send_request(faulty, StatusRequest(72))
    cluster.settle()
    reply = cluster.reply_to(faulty, 72)
    assert isinstance(reply, StatusReply)
    assert [status.role for status in reply.shards if status.shard == SHARD] == ["stopped"]
    assert all(status.role != "stopped" for status in reply.shards if status.shard != SHARD)


def test_a_stopped_replica_feeds_no_learner(cluster: Cluster) -> None:
    faulty = follower_of(cluster)
    learner = cluster.add_learner(101, parent=faulty.host.host)
    write(cluster, 1, 2)
    cluster.run(1)
    followed = learner.host.replicas[SHARD]
    assert followed.machine.last_applied == faulty.host.voters[SHARD].machine.last_applied
    faulty.host.voters[SHARD].machine.applied_hash ^= 1
    write(cluster, 10, 2 * EVERY)
    assert stops(faulty)
    last_applied = followed.machine.last_applied
    write(cluster, 30, EVERY)
    cluster.run(2)
    assert followed.machine.last_applied == last_applied
    (child,) = faulty.host.tree.feed.children()
    assert [fed.shard for fed in child.shards] == [2], "it was told so, and asks elsewhere for that shard"


def test_a_stopped_replica_ends_its_snapshot_transfers() -> None:
    limits = Limits(hash_check_entries=EVERY, log_bytes_max=2_000, flush_age_ms_max=100)
    cluster = Cluster(config=HostConfig(limits=limits))
    cluster.run(3)
    faulty = follower_of(cluster)
    write(cluster, 1, 40)
    cluster.run(1)
    cluster.add_learner(101, parent=faulty.host.host)
    cluster.run(1)
    assert faulty.host.snapshots.needed_above(SHARD) is not None, "a snapshot is sent, and kept for whoever asks next"
    faulty.host.voters[SHARD].machine.applied_hash ^= 1
    write(cluster, 50, 2 * EVERY)
    assert stops(faulty)
    cluster.run(1)
    assert faulty.host.snapshots.needed_above(SHARD) is None
    assert faulty.host.snapshots.deadline_us is None


@pytest.mark.parametrize("index", [0, TERM_MAX + 1, 2**64 - 1])
def test_an_impossible_index_is_refused(cluster: Cluster, index: int) -> None:
    leader, follower = cluster.leader_of(SHARD).host, follower_of(cluster)
    sender, receiver = leader.voters[SHARD].raft, follower.host.voters[SHARD].raft
    term = receiver.term
    check = HashCheck(SHARD, sender.term, sender.replica, receiver.replica, index, 0)
    follower.host.step(PeerFrameReceived(cluster.now_us, leader.host, (check,)))
    cluster.settle()
    assert any(isinstance(event, Refused) and "tells its hash" in event.reason for event in follower.log_events)
    assert receiver.term == term
    assert not stops(follower)


# Which hashes are compared.


def test_an_early_hash_is_compared_once_the_replica_has_applied_its_index() -> None:
    checker = HashChecker()
    checker.expect(8, 11, 1)
    assert checker.difference({4: 7}, 7) is None
    assert checker.difference({4: 7, 8: 12}, 8) == (8, 1)
    assert checker.difference({4: 7, 8: 12}, 9) is None, "it is told once"


def test_a_hash_is_ignored_if_the_replica_has_no_hash_for_that_index() -> None:
    checker = HashChecker()
    checker.expect(8, 11, 1)
    assert checker.difference({16: 5}, 16) is None


def test_the_lowest_early_hashes_are_dropped_at_the_limit() -> None:
    checker = HashChecker()
    for index in range(1, HASH_CHECKS_MAX + 3):
        checker.expect(index, 0, 1)
    assert checker.difference({1: 9, 2: 9, 3: 9}, 2) is None
    assert checker.difference({1: 9, 2: 9, 3: 9}, 3) == (3, 1)


def test_a_leader_sends_each_hash_to_each_follower_once(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD).host
    voter = leader.voters[SHARD]
    machine = voter.machine
    machine.checked_index += EVERY
    machine.hash_checks[machine.checked_index] = 7
    for _ in range(2):
        voter.compare_hashes()
    sent = leader.outbox.take_peer_messages()
    assert sorted(host for host, _ in sent) == sorted({1, 2, 3} - {leader.host})
    assert all([type(message) for message in messages] == [HashCheck] for _, messages in sent)
