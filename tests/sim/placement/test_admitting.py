"""A restarted host that cannot admit its clients yet postpones taking its leaderships back, but still campaigns."""

import pytest

from shardraft.host.throttling.restart_load import ADMITTING_US_MAX
from tests.sim.placement.test_throttling import started

POSTPONE_SECONDS = ADMITTING_US_MAX // 1_000_000


def restarted(**options):
    """Return a cluster whose host 1 has just restarted, and the shards that it led before."""
    cluster = started(**options)
    led = cluster.host(1).leads()
    cluster.crash(1)
    cluster.run(seconds=5)
    cluster.restart(1)
    return cluster, led


def report(cluster, seconds, is_behind=True):
    """Act as the driver of host 1, which reports once a second whether clients wait."""
    for _ in range(seconds):
        cluster.host(1).throttling.restart.report_admission(is_behind, cluster.process(1).clock.now_us())
        cluster.run(seconds=1)


@pytest.mark.parametrize("has_planner", [False, True])
def test_leaderships_return_once_the_clients_are_admitted(has_planner):
    cluster, led = restarted(splits=has_planner)
    report(cluster, 25)
    assert not cluster.host(1).leads()
    report(cluster, 10, is_behind=False)
    assert len(cluster.host(1).leads()) == len(led) > 0


@pytest.mark.heavy
def test_an_endless_storm_postpones_them_only_for_a_limited_time():
    cluster, led = restarted()
    report(cluster, POSTPONE_SECONDS)
    assert not cluster.host(1).leads()
    report(cluster, 10)
    assert cluster.host(1).leads() == led


@pytest.mark.heavy
def test_the_host_still_campaigns():
    cluster, _ = restarted(shards=24)
    report(cluster, 3)
    cluster.crash(2)
    report(cluster, 5)
    report(cluster, 3)
    assert cluster.host(1).leads()
    assert all(cluster.leader(shard.shard) for shard in cluster.world.shard_map.shards)
