"""A router keeps only the connections that it uses, and dials others rarely (docs/protocol/connections.md)."""

from collections import Counter

import pytest

from shardraft.kv.commands import ANY_REVISION, PUT
from shardraft.requests import Consistency
from shardraft.sim.network import both_ways
from shardraft_router.core.routing.covers import COVER_HOSTS_MAX
from shardraft_router.core.routing.holds import UNUSED_US_MAX
from shardraft_router.core.routing.links import ISOLATED_BACK_OFF_US
from shardraft_router.core.routing.ranking import SINGLE_REPLICA_READS_MAX, SPARE_BACK_OFF_US_MAX
from tests.sim.cluster import Cluster
from tests.sim.routing.test_replica_choice import VOTERS, client_in, connections, read, tree, watch

RELEASE_SECONDS = 2 * UNUSED_US_MAX / 1e6 + 1


def dials_of(client):
    """Return a counter of the attempts that ``client`` makes from now on to connect to each node."""
    client.dials.clear()
    return client.dials


def put(cluster, client):
    call = client.core.write(PUT, b"key", b"value", ANY_REVISION, client.clock.now_us() + 5_000_000)
    client.pump()
    cluster.wait(call)
    assert call.error is None


@pytest.mark.heavy
def test_watchers_on_nine_hosts_keep_few_connections_and_spread_also_after_a_failover():
    cluster = Cluster(hosts=9, shards=8)
    cluster.write(b"key", b"value")
    clients = [client_in(cluster, seeds=[1, 2, 3]) for _ in range(45)]
    for client in clients:
        read(cluster, client, policy=Consistency.LINEARIZABLE)
        watch(client)

    def check(hosts, seconds):
        cluster.run(seconds=seconds)
        kept = [connections(cluster, client) for client in clients]
        assert max(map(len, kept)) <= COVER_HOSTS_MAX
        watchers = Counter(host for hosts in kept for host in hosts)
        assert set(watchers) == hosts
        assert max(watchers.values()) <= 2 * watchers.total() / len(hosts)

    check(set(range(1, 10)), RELEASE_SECONDS)
    cluster.crash(1)
    check(set(range(2, 10)), 2 * RELEASE_SECONDS)
    cluster.restart(1)
    check(set(range(1, 10)), SPARE_BACK_OFF_US_MAX / 1e6 + 2 * RELEASE_SECONDS)


@pytest.mark.parametrize("learners", [(), (3,)])
def test_a_watcher_keeps_one_connection_and_a_second_watch_needs_no_other(learners):
    cluster = tree(*learners)
    client = client_in(cluster)
    watch(client)
    cluster.run(seconds=2 * RELEASE_SECONDS)
    dials = dials_of(client)
    watch(client)
    cluster.run(seconds=30)
    assert (len(connections(cluster, client)), dials) == (1, {})


@pytest.mark.heavy
def test_a_router_lets_go_of_its_cover_after_its_last_watch():
    cluster = Cluster(hosts=6, shards=6)
    client = client_in(cluster)
    watch(client)
    cluster.run(seconds=2 * RELEASE_SECONDS)
    assert len(connections(cluster, client)) > 1
    client.core.watches.close()
    client.pump()
    cluster.run(seconds=2 * RELEASE_SECONDS)
    assert len(connections(cluster, client)) == 1


@pytest.mark.heavy
def test_a_watcher_at_a_distant_learner_stops_probing_the_more_distant_voters():
    cluster = tree(1, regions=2)
    client = client_in(cluster, 1)
    watch(client)
    cluster.run(seconds=30)
    dials = dials_of(client)
    cluster.run(seconds=60)
    assert not dials


@pytest.mark.heavy
def test_an_idle_watcher_finds_a_nearer_learner_that_starts_later():
    cluster = tree(2, regions=2)
    cluster.crash(101)
    cluster.run(seconds=20)
    client = client_in(cluster, 1)
    watch(client)
    cluster.run(seconds=20)
    cluster.restart(101)
    cluster.run_until(lambda: connections(cluster, client) == {101}, seconds_max=1_200)


@pytest.mark.heavy
def test_a_watcher_backs_off_from_a_dead_voter_that_it_does_not_need():
    cluster = tree()
    client = client_in(cluster)
    watch(client)
    cluster.run(seconds=RELEASE_SECONDS)
    (dead,) = connections(cluster, client)
    cluster.crash(dead)
    cluster.run(seconds=10)
    dials = dials_of(client)
    cluster.run(seconds=60)
    assert 1 <= dials[dead] <= 5


def test_a_writer_keeps_only_the_new_leader_after_a_failover_and_finds_the_former_again():
    cluster = tree()
    client = client_in(cluster)
    put(cluster, client)
    former = cluster.leader()
    cluster.crash(former)
    put(cluster, client)
    cluster.run(seconds=2)
    dials = dials_of(client)
    cluster.run(seconds=RELEASE_SECONDS)
    assert (connections(cluster, client), dials) == ({cluster.leader()}, {})
    cluster.restart(former)
    cluster.settle()
    cluster.world.cut(both_ways([client.node], VOTERS - {former}))
    read(cluster, client)


@pytest.mark.parametrize("policy", [Consistency.LINEARIZABLE, Consistency.STALE])
def test_a_router_with_rare_reads_does_not_dial_for_each(policy):
    cluster = tree()
    client = client_in(cluster, seeds=[min(VOTERS - {cluster.leader()})])
    read(cluster, client, SINGLE_REPLICA_READS_MAX + 1, policy, pause=RELEASE_SECONDS)
    dials = dials_of(client)
    read(cluster, client, 3, policy, pause=RELEASE_SECONDS)
    assert not dials


def test_an_idle_router_backs_off_from_a_dead_cluster_but_a_call_does_not_wait_for_that():
    cluster = tree()
    client = client_in(cluster)
    put(cluster, client)
    cluster.crash(*VOTERS)
    cluster.run(seconds=ISOLATED_BACK_OFF_US[0] / 1e6 + 1)
    dials = dials_of(client)
    cluster.run(seconds=60)
    assert 2 <= dials[1] <= 8
    for host in VOTERS:
        cluster.restart(host)
    cluster.settle()
    began_ms = cluster.now_ms
    put(cluster, client)
    assert cluster.now_ms - began_ms < 300
