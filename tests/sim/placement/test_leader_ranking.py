"""All rules that move a leader agree on the best hosts, so leaderships come to rest.

See docs/troubleshooting/slowness.md.
"""

import pytest

from shardraft.admin.operations import set_mark
from shardraft.host.disk.sync_times import SYNC_MEMORY_US
from shardraft.host.events import StopRequested
from shardraft.raft.leader import LAST_RESORT_TIMEOUTS
from shardraft.shards.marks import MarkKind
from shardraft.sim.operators.procedures import SimAdmin
from tests.sim.disks.slow_disk_scenarios import SlowCluster
from tests.sim.disks.test_full_disks import limit_free_space

pytestmark = pytest.mark.heavy


def leaders(cluster):
    return {cluster.leader(shard) for shard in cluster.shards}


def last_indexes(cluster):
    return [voter.log.last_index for voter in cluster.host(2).voters.values()]


def with_slow_disks(seconds, *hosts, shards=6):
    cluster = SlowCluster(shards=shards)
    cluster.set_syncs(seconds, *hosts)
    cluster.write(cluster.key_in(1), b"")
    cluster.run(seconds=15)
    return cluster


@pytest.mark.parametrize("hosts", [(1,), (1, 2), (1, 2, 3)])
@pytest.mark.parametrize("seconds", [0.9, 2])
def test_a_cluster_without_writes_stops_appending_entries(seconds, hosts):
    cluster = with_slow_disks(seconds, *hosts)
    before = last_indexes(cluster)
    cluster.run(seconds=30)
    assert last_indexes(cluster) == before


def test_late_writes_cause_one_empty_entry_and_a_hang_is_still_noticed():
    cluster = SlowCluster(shards=3)
    before = last_indexes(cluster)[0]
    for _ in range(3):
        cluster.set_syncs(0.9, 1)
        cluster.put(cluster.key_in(2), b"")
        cluster.run(seconds=0.5)
        cluster.set_syncs(0, 1)
        cluster.run(seconds=1)
    assert (cluster.leader(1), last_indexes(cluster)[0]) == (1, before + 1)
    cluster.set_syncs(1_000, 1)
    cluster.put(cluster.key_in(2), b"")
    cluster.run_until(lambda: not cluster.host(1).leads(), seconds_max=1.2)


def test_quiet_shards_return_to_a_slow_disk_only_after_it_has_recovered():
    cluster = with_slow_disks(1.5, 1)
    terms = cluster.terms()
    cluster.run(seconds=SYNC_MEMORY_US / 1e6 + 20)
    assert (leaders(cluster), cluster.terms()) == ({2, 3}, terms)
    cluster.set_syncs(0, 1)
    cluster.run_until(lambda: len(cluster.host(1).leads()) == 2, seconds_max=20)


def test_one_slow_sync_is_soon_forgotten_in_an_idle_cluster():
    cluster = SlowCluster(shards=3)
    cluster.set_syncs(0.6, 2)
    cluster.write(cluster.key_in(1), b"")
    cluster.run(seconds=1)
    cluster.set_syncs(0, 2)
    cluster.run(seconds=4)
    cluster.transfer(2)
    cluster.run_until(lambda: cluster.leader(1) == 2, seconds_max=1)


def test_a_stopping_host_prefers_the_fast_disk():
    cluster = with_slow_disks(1.5, 1)
    cluster.process(2).take(StopRequested)
    cluster.run_until(lambda: cluster.host(2).departure.is_done, seconds_max=0.5)
    assert leaders(cluster) == {3}


def test_a_stopping_host_hands_over_to_a_slow_disk_if_it_must():
    cluster = with_slow_disks(1.5, 2, 3, shards=1)
    cluster.process(1).take(StopRequested)
    cluster.run_until(lambda: cluster.leader(1) in (2, 3), seconds_max=10)


def test_full_hosts_hand_over_to_a_slow_disk_which_leads_until_it_hangs():
    cluster = with_slow_disks(1.5, 1, shards=3)
    for host in (2, 3):
        limit_free_space(cluster, host, 100 << 20)
    cluster.run_until(lambda: leaders(cluster) == {1}, seconds_max=20)
    terms = cluster.terms()
    for _ in range(5):  # Two full voters allow no puts.
        delete = cluster.delete(cluster.key_in(1))
        cluster.run(seconds=5)
        assert (delete.done, delete.error, cluster.terms()) == (True, None, terms)
    cluster.set_syncs(1_000, 1)
    cluster.delete(cluster.key_in(1))
    cluster.run_until(lambda: not cluster.host(1).leads(), seconds_max=LAST_RESORT_TIMEOUTS + 3)


def set_maintenance(cluster, host, milliseconds):
    SimAdmin(cluster.world, ["node1:7000"]).run(set_mark(MarkKind.AWAY, [host], milliseconds))


@pytest.mark.parametrize("away", [2, 3])
def test_a_stopping_host_avoids_a_host_in_maintenance(away):
    cluster = SlowCluster(shards=1)
    set_maintenance(cluster, away, 60_000)
    cluster.process(1).take(StopRequested)
    cluster.run_until(lambda: cluster.host(1).departure.is_done, seconds_max=0.5)
    assert leaders(cluster) == {2, 3} - {away}


def test_a_leadership_returns_to_the_preferred_replica_only_after_its_maintenance():
    cluster = SlowCluster(shards=1)
    set_maintenance(cluster, 1, 60_000)
    cluster.crash(1)
    cluster.run(seconds=3)
    cluster.restart(1)
    cluster.run(seconds=15)
    assert cluster.leader(1) in (2, 3)
    set_maintenance(cluster, 1, 0)
    cluster.run_until(lambda: cluster.leader(1) == 1, seconds_max=7)
