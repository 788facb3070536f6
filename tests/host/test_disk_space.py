"""How a host behaves when it is low on disk space. ``tests/sim/disks/test_full_disks`` tests complete clusters."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, Limits
from shardraft.errors import Conflict, NotLeader, Overloaded
from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskSpaceLogEvent, DiskUsage
from shardraft.kv.commands import DELETE
from shardraft.requests import DiskStatus, Refused, StatusReply, StatusRequest, WriteReply
from tests.host.cluster import Cluster, Process, put_batch, write_request
from tests.host.test_host import SHARD, follower_of, key_of, put, refusal

MIB = 1 << 20
PLENTY = DiskUsage(1 << 50)
LOW = DiskUsage(100 * MIB)


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(shards=1)
    cluster.run(3)
    return cluster


def measure(cluster: Cluster, usage: DiskUsage, *processes: Process) -> None:
    """Report a disk space measurement to ``processes``, or to every host if none are given."""
    for process in processes or cluster.processes.values():
        process.host.step(DiskSpace(cluster.now_us, usage))


def delete(cluster: Cluster, process: Process, request_id: int, name: bytes) -> None:
    batch = put_batch(request_id, {key_of(cluster, name): b""})
    cluster.send_request(process, write_request(request_id, SHARD, attrs.evolve(batch, kinds=bytes([DELETE]))))


def status(cluster: Cluster, process: Process) -> DiskStatus:
    cluster.send_request(process, StatusRequest(99))
    cluster.settle()
    reply = process.replies.pop()
    assert isinstance(reply, StatusReply)
    return reply.room


def test_a_follower_low_on_disk_space_still_names_the_leader(cluster: Cluster) -> None:
    follower = follower_of(cluster)
    measure(cluster, LOW, follower)
    put(cluster, follower, 1, b"k")
    cluster.settle()
    error = refusal(cluster, follower, 1)
    assert isinstance(error, NotLeader)
    assert error.leader == cluster.leader_of(SHARD).host.host


def test_a_leader_low_on_disk_space_accepts_writes_until_it_has_transferred_leadership(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    measure(cluster, LOW, leader)
    put(cluster, leader, 1, b"k")
    cluster.run(0.2)
    assert isinstance(cluster.reply_to(leader, 1), WriteReply)
    assert cluster.leader_of(SHARD) is not leader
    cluster.run(30)
    assert cluster.leader_of(SHARD) is not leader


def test_leadership_is_not_transferred_to_a_host_low_on_disk_space(cluster: Cluster) -> None:
    leader, follower = cluster.leader_of(SHARD), follower_of(cluster)
    measure(cluster, LOW, follower)
    cluster.run(0.2)
    replica = follower.host.voters[SHARD].raft.replica
    with pytest.raises(Conflict, match="too little disk space to lead"):
        leader.host.voters[SHARD].raft.transfer(replica, cluster.now_us)


def test_if_all_hosts_are_low_on_disk_space_puts_are_refused_and_deletes_use_a_reserve(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    put(cluster, leader, 1, b"k")
    measure(cluster, LOW)
    cluster.run(0.2)
    put(cluster, leader, 2, b"more")
    delete(cluster, leader, 3, b"k")
    cluster.settle()
    error = refusal(cluster, leader, 2)
    assert isinstance(error, Overloaded)
    reason = "its disk has 100 MiB left, and 320 MiB are needed: add 220 MiB"
    assert str(error) == f"host {leader.host.host} takes deletes only, and no other host has more disk space: {reason}"
    assert isinstance(cluster.reply_to(leader, 3), WriteReply)
    assert status(cluster, leader) == DiskStatus(100 * MIB, Refused.PUTS, reason)
    measure(cluster, DiskUsage(Limits().delete_free_bytes_min - 1))
    cluster.run(0.2)
    delete(cluster, leader, 4, b"k")
    cluster.settle()
    assert str(refusal(cluster, leader, 4)).startswith(f"host {leader.host.host} takes no writes")
    assert status(cluster, leader).refused is Refused.WRITES


def test_a_batch_with_a_delete_and_a_put_is_refused_on_low_disk_space(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    measure(cluster, LOW)
    cluster.run(0.2)
    batch = put_batch(1, {key_of(cluster, b"a"): b"", key_of(cluster, b"b"): b""})
    cluster.send_request(leader, write_request(1, SHARD, attrs.evolve(batch, kinds=bytes([DELETE, 1]))))
    cluster.settle()
    assert isinstance(refusal(cluster, leader, 1), Overloaded)


def test_low_disk_space_ends_only_at_a_margin_above_the_minimum(cluster: Cluster) -> None:
    limits, host = Limits(), cluster.leader_of(SHARD).host
    for free_bytes, is_low in (
        (limits.disk_free_bytes_min, False),
        (limits.disk_free_bytes_min - 1, True),
        (limits.disk_free_bytes_min + limits.disk_regained_bytes - 1, True),
        (limits.disk_free_bytes_min + limits.disk_regained_bytes, False),
    ):
        host.step(DiskSpace(cluster.now_us, DiskUsage(free_bytes)))
        assert host.disk_space.is_low is is_low
    log_events = [
        event.is_low for event in host.begin_turn(cluster.now_us).log_events if isinstance(event, DiskSpaceLogEvent)
    ]
    assert log_events == [True, False]


def test_unused_space_in_the_state_file_covers_at_most_half_of_the_required_free_space(cluster: Cluster) -> None:
    host, needed = cluster.leader_of(SHARD).host, Limits().disk_free_bytes_min
    host.step(DiskSpace(cluster.now_us, DiskUsage(needed // 2, unused_bytes=needed // 2)))
    assert not host.disk_space.is_low
    host.step(DiskSpace(cluster.now_us, DiskUsage(needed // 2 - 1, unused_bytes=needed, state_bytes=1 << 60)))
    assert host.disk_space.is_low


def test_a_full_state_accepts_only_deletes_until_it_has_shrunk_enough() -> None:
    cluster = Cluster(shards=1, config=HostConfig(limits=Limits(state_bytes_max=160 * MIB)))
    cluster.run(3)
    leader = cluster.leader_of(SHARD)
    measure(cluster, attrs.evolve(PLENTY, state_bytes=160 * MIB))
    cluster.run(0.2)
    put(cluster, leader, 1, b"k")
    delete(cluster, leader, 2, b"k")
    cluster.settle()
    assert "its state holds 160 MiB of 160 MiB (state_bytes_max)" in str(refusal(cluster, leader, 1))
    assert isinstance(cluster.reply_to(leader, 2), WriteReply)
    measure(cluster, attrs.evolve(PLENTY, state_bytes=151 * MIB))
    assert leader.host.disk_space.is_low
    measure(cluster, attrs.evolve(PLENTY, state_bytes=149 * MIB))
    assert status(cluster, leader) == DiskStatus(11 * MIB)


def test_a_new_replica_is_notified_that_its_host_is_low_on_disk_space(cluster: Cluster) -> None:
    host = follower_of(cluster).host
    host.step(DiskSpace(cluster.now_us, LOW))
    voter = host.voters[SHARD]
    voter.raft.lacks_space = False  # Like a replica that was just created.
    host.disk_space.notify(voter, cluster.now_us)
    assert voter.raft.lacks_space


def test_the_log_limit_shrinks_when_disk_space_is_low(cluster: Cluster) -> None:
    limits, compaction = Limits(), cluster.leader_of(SHARD).host.compaction
    logs = [1 << 30, 1 << 30]
    spare = limits.disk_free_bytes_min + limits.disk_regained_bytes
    for usage, each in (
        (PLENTY, limits.log_bytes_max),
        (DiskUsage(spare, log_bytes=60 * MIB), 10 * MIB),
        (DiskUsage(spare + 30 * MIB, log_bytes=30 * MIB), 10 * MIB),
        (DiskUsage(0), limits.host_log_bytes_min // 2),
    ):
        assert compaction.space_measured(usage) is (usage is not PLENTY)
        compaction.share_space(logs)
        assert compaction.log_bytes_max == each


def test_a_burst_between_two_measurements_is_limited_to_what_fits() -> None:
    limits = Limits(disk_free_bytes_min=200_000, disk_regained_bytes=50_000, delete_free_bytes_min=50_000)
    cluster = Cluster(shards=1, config=HostConfig(limits=limits))
    cluster.run(3)
    leader = cluster.leader_of(SHARD)
    measure(cluster, DiskUsage(450_000))

    def send(number: int) -> None:
        batch = put_batch(number, {key_of(cluster, b"%d" % number): bytes(10_000)})
        cluster.send_request(leader, write_request(number, SHARD, batch))

    for number in range(1, 51):
        send(number)
    cluster.run(0.2)
    assert sum(isinstance(reply, WriteReply) for reply in leader.replies) == 5
    assert "until it has flushed" in str(refusal(cluster, leader, 6))
    assert dict(leader.host.outbox.counters.named({}))["disk_refusals_total"] == 45
    for _ in range(2):  # The first retry may have to request the flush.
        leader.replies.clear()
        send(6)
        cluster.run(0.2)
    assert isinstance(cluster.reply_to(leader, 6), WriteReply)


def test_a_flush_waits_for_disk_space(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    put(cluster, leader, 1, b"k")
    cluster.settle()
    measure(cluster, DiskUsage(31 * MIB))
    cluster.run(5)
    assert not leader.host.flusher.idle
    measure(cluster, DiskUsage(33 * MIB))
    cluster.run(0.2)
    assert leader.host.flusher.idle


def test_a_refusal_makes_a_quiescent_leader_ask_whether_its_followers_are_still_low(cluster: Cluster) -> None:
    leader = cluster.leader_of(SHARD)
    cluster.run(30)
    leading = leader.host.voters[SHARD].raft.leading
    assert leading.quiescence.is_quiescent
    for follower in leading.followers:
        follower.lacks_space = True  # As if its host regained space just after its last heartbeat reply.
    put(cluster, leader, 1, b"k")
    cluster.run(1)
    assert "needs voters that are low on disk space" in str(refusal(cluster, leader, 1))
    leader.replies.clear()
    put(cluster, leader, 1, b"k")
    cluster.settle()
    assert isinstance(cluster.reply_to(leader, 1), WriteReply)
