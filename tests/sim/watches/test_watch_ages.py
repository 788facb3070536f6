"""The age of a watch: it stays low while the watch is current, and grows while the watch is not."""

import pytest

from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core import RouterLimits
from shardraft_router.core.calls import UNPROVED_US
from tests.sim.routing.test_replica_choice import VOTERS, client_in
from tests.sim.watches.test_watch_outages import start_watch, tree

HEALTHY_SECONDS_MAX = 4


def age_of(watcher, client):
    return (client.clock.now_us() - watcher.as_of_us) / 1e6


@pytest.mark.parametrize("writes", [False, True])
def test_the_age_stays_low_until_an_outage_and_falls_after_it(writes):
    cluster = tree(1, shards=2)
    client = client_in(cluster)
    watcher = start_watch(client)
    for _ in range(50):
        cluster.run(seconds=0.3)
        if writes:
            cluster.write(b"w/a", b"2")
        assert 0 < age_of(watcher, client) < HEALTHY_SECONDS_MAX
    cluster.crash(*VOTERS)
    cluster.run(seconds=20)
    assert 19.9 < age_of(watcher, client) < 20 + HEALTHY_SECONDS_MAX
    cluster.restart(*VOTERS)
    cluster.run_until(lambda: age_of(watcher, client) < HEALTHY_SECONDS_MAX)


def test_the_margin_for_clock_drift_does_not_accumulate_in_a_quiet_watch():
    cluster = tree(hosts=1, router=RouterLimits(rho_ppm=50_000))
    watcher = start_watch(cluster.client())
    cluster.run(seconds=100)
    assert age_of(watcher, cluster.client()) < HEALTHY_SECONDS_MAX


def test_the_age_is_unknown_at_a_learner_that_never_had_a_proof():
    cluster = tree(1)
    cluster.run(seconds=5)
    cluster.crash(*VOTERS, *cluster.learners())
    cluster.restart(*cluster.learners())
    watcher = start_watch(client_in(cluster, seeds=cluster.learners()), follows=True, policy=Consistency.STALE)
    cluster.run(seconds=5)
    assert (watcher.is_started, watcher.as_of_us) == (True, UNPROVED_US)


def test_the_age_of_a_paused_watch_grows_until_it_has_caught_up():
    cluster = tree(router=RouterLimits(watch_backlog_bytes_max=1))
    client = cluster.client()
    watcher = start_watch(client)
    cluster.run(seconds=1)
    cluster.write(b"w/a", b"2")
    cluster.run(seconds=10)
    assert 9.9 < age_of(watcher, client) < 10 + HEALTHY_SECONDS_MAX
    watcher.pop()
    client.pump()
    cluster.run_until(lambda: age_of(watcher, client) < HEALTHY_SECONDS_MAX, seconds_max=2)


def test_a_shard_without_a_proof_does_not_age_the_watch_of_another_shard():
    cluster = tree(1, shards=2, parts=2)
    client = client_in(cluster, seeds=cluster.learners())
    keys = {cluster.world.shard_map.locate(b"%d" % n)[0].shard: b"%d" % n for n in range(20)}
    watchers = [client.core.watches.open(KeyRange(key, key + b"\0"), lambda: None) for key in keys.values()]
    client.pump()
    cluster.run_until(lambda: watchers[0].cohort is watchers[1].cohort is not None)
    cluster.cut_one_way(client.node, *VOTERS)
    cluster.isolate(cluster.learners()[1])
    cluster.run(seconds=10)
    lower, higher = sorted(age_of(watcher, client) for watcher in watchers)
    assert lower < HEALTHY_SECONDS_MAX < 9.9 < higher
