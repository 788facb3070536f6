"""Low disk space: leadership moves to other hosts, logs are compacted, deletes free space, and no process exits."""

from __future__ import annotations

import attrs
import pytest

from shardraft.config import HostConfig, Limits, RaftConfig
from shardraft.errors import DeadlineExceeded, Overloaded
from shardraft.host.events import DiskSpace
from shardraft.host.turn import DiskUsage
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.types import HostId
from tests.sim.cluster import Cluster

LIMITS = Limits(
    flush_age_ms_max=200,
    host_log_bytes_min=8_000,
    disk_free_bytes_min=20_000,
    disk_regained_bytes=5_000,
    delete_free_bytes_min=5_000,
)
SMALL = HostConfig(raft=RaftConfig(preferred_after_ms=300), limits=LIMITS)
SHARDS = (1, 2, 3)


def limit_free_space(cluster: Cluster, host: HostId, free_bytes: int) -> None:
    """Set the size of a host's disk so that its logs and states can grow by only ``free_bytes`` more."""
    process = cluster.process(host)
    store = process.disk.store
    store.size_bytes = 0
    usage = store.disk_usage()
    store.size_bytes = usage.log_bytes + usage.state_bytes + free_bytes
    process.take(DiskSpace, store.disk_usage())


def leaders(cluster: Cluster) -> set[HostId | None]:
    return {cluster.leader(shard) for shard in SHARDS}


def test_a_host_with_low_disk_space_leads_no_shard_until_space_is_freed() -> None:
    cluster = Cluster(shards=3, config=SMALL)
    cluster.run_until(lambda: leaders(cluster) == {1, 2, 3})
    limit_free_space(cluster, 3, 15_000)
    cluster.run_until(lambda: leaders(cluster) == {1, 2}, seconds_max=0.5)
    for number in range(40):
        began_ms = cluster.now_ms
        cluster.write(b"key-%d" % number, b"value")
        assert cluster.now_ms - began_ms < 100
        assert leaders(cluster) == {1, 2}
    limit_free_space(cluster, 3, 22_000)  # Above the low-space threshold, but not by ``disk_regained_bytes``.
    cluster.run(seconds=2)
    assert leaders(cluster) == {1, 2}
    cluster.world.free_disk_space(cluster.process(3))
    cluster.run_until(lambda: leaders(cluster) == {1, 2, 3})


def test_idle_groups_become_quiescent_while_their_preferred_leader_lacks_disk_space() -> None:
    cluster = Cluster(shards=3, config=SMALL)
    cluster.run_until(lambda: leaders(cluster) == {1, 2, 3})
    for host in (1, 2, 3):
        limit_free_space(cluster, host, 15_000)
        cluster.run(seconds=2)
        is_quiescent = [
            voter.raft.leading.quiescence.is_quiescent
            for each in (1, 2, 3)
            for voter in cluster.host(each).voters.values()
            if voter.raft.leading is not None
        ]
        assert is_quiescent == [True, True, True]


@pytest.mark.heavy
def test_the_log_alone_never_fills_a_disk() -> None:
    cluster = Cluster(config=SMALL)
    cluster.elect()
    for host in (1, 2, 3):
        limit_free_space(cluster, host, 60_000)
    for number in range(500):
        cluster.write(b"key-%d" % (number % 5), b"." * 500)


def test_deletes_free_disk_space_when_all_hosts_are_low_on_it() -> None:
    cluster = Cluster(config=attrs.evolve(SMALL, limits=attrs.evolve(LIMITS, log_bytes_max=4_000)))
    cluster.elect()
    keys = [b"key-%d" % number for number in range(60)]
    for key in keys:
        cluster.write(key, b"." * 1_000)
    cluster.run(seconds=1)
    for host in (1, 2, 3):
        limit_free_space(cluster, host, 12_000)
    cluster.run(seconds=0.5)
    refused = cluster.put(b"more", b"." * 1_000, timeout_seconds=3)
    cluster.wait(refused)
    assert isinstance(refused.error, Overloaded | DeadlineExceeded)
    assert "takes deletes only, and no other host has more disk space" in str(refused.error)
    deletes = [cluster.delete(key) for key in keys]
    cluster.wait(*deletes)
    assert [call.error for call in deletes] == [None] * len(keys)
    cluster.write(b"more", b"." * 1_000)


@pytest.mark.heavy
def test_a_follower_with_a_smaller_disk_pauses_and_catches_up_once_space_is_added() -> None:
    cluster = Cluster(config=SMALL)
    cluster.elect()
    limit_free_space(cluster, 3, 40_000)
    for number in range(200):
        cluster.write(b"key-%d" % number, b"." * 300)
    cluster.run(seconds=3)
    readiness = cluster.host(3).readiness.status(int(1000 * cluster.now_ms))
    assert not readiness.ready
    assert "has paused replication" in readiness.reason
    assert not cluster.process(3).disk.store.is_full
    cluster.world.free_disk_space(cluster.process(3))
    cluster.run_until(lambda: len({cluster.host(host).voters[1].machine.last_applied for host in (1, 2, 3)}) == 1)
    assert not cluster.host(3).disk_space.misses_entries


@pytest.mark.heavy
def test_a_busy_leader_with_a_larger_disk_refuses_puts_while_its_followers_can_still_delete() -> None:
    cluster = Cluster(config=SMALL)
    cluster.elect()
    cluster.run(seconds=1)
    for host in {1, 2, 3} - {cluster.leader(1)}:
        limit_free_space(cluster, host, 60_000)
    for number in range(300):
        cluster.wait(call := cluster.put(b"key-%d" % number, b"." * 300, timeout_seconds=4))
        if call.error is not None:
            break
    assert "takes deletes only, because it needs voters that are low on disk space" in str(call.error)
    for each in range(number):
        cluster.wait(call := cluster.delete(b"key-%d" % each))
        assert call.error is None
    cluster.write(b"more", b"value")


def test_hosts_without_space_for_any_write_elect_a_leader_and_serve_reads() -> None:
    cluster = Cluster(config=SMALL)
    cluster.elect()
    cluster.write(b"key", b"value")
    cluster.run(seconds=0.1)
    for host in (1, 2, 3):
        cluster.process(host).take(DiskSpace, DiskUsage(2_000))
    cluster.run(seconds=1)
    cluster.crash(cluster.leader(1))
    assert cluster.read(b"key") == b"value"


def test_a_learner_leaves_a_parent_that_has_paused() -> None:
    cluster = Cluster(learners=(1,), config=SMALL)
    cluster.write(b"key", b"value")
    cluster.run(seconds=2)
    cluster.process(cluster.host(101).tree.learner.parent).take(DiskSpace, DiskUsage(3_000))
    cluster.run(seconds=1)
    revision = cluster.write(b"key", b"later")
    cluster.run_until(lambda: cluster.host(101).replicas[1].machine.revision == revision, seconds_max=3)


def test_a_leader_whose_followers_have_paused_refuses_deletes_and_serves_reads_after_a_restart() -> None:
    cluster = Cluster(config=SMALL)
    cluster.write(b"key", b"value")
    cluster.run(seconds=1)
    leader, followers = cluster.leader(), cluster.followers()
    for host in followers:
        cluster.process(host).take(DiskSpace, DiskUsage(3_000))
    cluster.wait(cluster.delete(b"first", timeout_seconds=6))
    cluster.wait(call := cluster.delete(b"second", timeout_seconds=2.5))
    assert ("takes no writes" in str(call.error), call.error.applied) == (True, "no")
    cluster.crash(leader, followers[0])  # The other follower lacks the first delete, so it cannot win.
    cluster.restart(leader)
    assert cluster.read(b"key") == b"value"


@pytest.mark.heavy
def test_invariants_hold_when_disks_fill_up() -> None:
    for seed in (8, 12):
        world = SimulationOptions(seed=seed, seconds=8.0, kinds=("shrink disk", "crash any", "isolate"))
        assert simulate(world).faults_by_kind["shrink disk"] > 0
