"""When all hosts are low on disk space, one that still takes deletes and renewals leads."""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig, RaftConfig
from shardraft.errors import Conflict
from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskUsage
from shardraft.types import HostId
from tests.sim.cluster import Cluster

CONFIG = HostConfig(raft=RaftConfig(preferred_after_ms=300))
SHARDS = (1, 2, 3)
LOW_MIB = 200


def measure(cluster: Cluster, free_mib: dict[HostId, int]) -> None:
    """Give hosts a disk that has the same free space at every later measurement."""
    for host, size_mib in free_mib.items():
        process, usage = cluster.process(host), DiskUsage(size_mib << 20)
        process.disk.store.disk_usage = lambda usage=usage: usage
        process.take(DiskSpace, usage)


def terms(cluster: Cluster) -> list[tuple[HostId | None, int]]:
    return [(cluster.leader(shard), cluster.host(1).voters[shard].raft.term) for shard in SHARDS]


def low_cluster() -> Cluster:
    """Return an idle cluster in which each host is low on space, and leads the shard that prefers it."""
    cluster = Cluster(shards=3, config=CONFIG)
    cluster.run_until(lambda: {cluster.leader(shard) for shard in SHARDS} == {1, 2, 3})
    measure(cluster, dict.fromkeys((1, 2, 3), LOW_MIB))
    cluster.run(seconds=2)
    assert {cluster.leader(shard) for shard in SHARDS} == {1, 2, 3}
    return cluster


@pytest.mark.parametrize("free_mib", [40, 60], ids=["paused", "following"])
def test_a_leader_that_takes_no_deletes_hands_over_for_good(free_mib: int) -> None:
    cluster = low_cluster()
    measure(cluster, {3: free_mib})
    deletes = [cluster.delete(b"key-%d" % number, timeout_seconds=2) for number in range(20)]
    cluster.wait(*deletes)
    assert [call.error for call in deletes] == [None] * len(deletes)
    cluster.run(seconds=1)
    settled = terms(cluster)
    assert {leader for leader, _ in settled} == {1, 2}
    cluster.run(seconds=5)
    assert terms(cluster) == settled


def test_an_idle_leader_hands_over_to_the_only_voter_that_takes_deletes() -> None:
    cluster = low_cluster()
    measure(cluster, {1: 60, 3: 60})
    cluster.run_until(lambda: {cluster.leader(shard) for shard in SHARDS} == {2}, seconds_max=1)
    cluster.wait(call := cluster.delete(b"key", timeout_seconds=2))
    assert call.error is None


def test_leadership_stays_while_no_voter_takes_deletes_and_moves_once_one_does() -> None:
    cluster = low_cluster()
    before = terms(cluster)
    measure(cluster, {1: 40, 2: 50, 3: 60})
    cluster.run(seconds=5)
    assert terms(cluster) == before
    measure(cluster, {1: LOW_MIB})
    cluster.run_until(lambda: {cluster.leader(shard) for shard in SHARDS} == {1}, seconds_max=3)


def test_a_requested_transfer_does_not_hand_the_leadership_back() -> None:
    cluster = low_cluster()
    shard = next(each for each in SHARDS if cluster.leader(each) == 1)
    measure(cluster, {2: 60})
    cluster.run(seconds=2)
    leader = cluster.host(1).voters[shard].raft
    with pytest.raises(Conflict, match="too little disk space to lead"):
        leader.transfer(cluster.host(2).voters[shard].raft.replica, leader.now_us)
    leader.transfer(None, leader.now_us)
    assert leader.leading.transfer.target == cluster.host(3).voters[shard].raft.replica
