"""Which replica answers, and which connections a router keeps (docs/protocol/routing.md, "Choosing a replica")."""

from collections import Counter

import pytest

from shardraft.requests import ChangesRequest, Consistency, MapReply, SameMapReply
from shardraft.shards.keyspace import prefix_range
from shardraft.sim.network import both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation
from shardraft.types import NOT_CAUGHT_UP
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from shardraft_router.core.routing.holds import UNUSED_US_MAX
from shardraft_router.core.routing.ranking import SINGLE_REPLICA_READS_MAX
from shardraft_router.core.routing.replicas import PREFERRED_SURVEY_DELAY_US
from tests.sim.cluster import Cluster
from tests.sim.watches.test_watches import requests_to

VOTERS = {1, 2, 3}


def tree(*learners, regions=0):
    cluster = Cluster(learners=learners, regions=regions)
    cluster.write(b"key", b"value")
    cluster.settle()
    cluster.run(seconds=1)
    return cluster


def client_in(cluster, region=0, seeds=()):
    endpoints = tuple(cluster.process(node).endpoint for node in seeds)
    client = cluster.world.add_client(RouterLimits(), lambda call: None, endpoints)
    cluster.world.network.regions[client.node] = region
    return client


def read(cluster, client, count=1, policy=Consistency.STALE, pause=0.0):
    """Return how many of ``count`` reads each node answered."""
    served = Counter()
    for _ in range(count):
        call = client.core.read(b"key", policy, client.clock.now_us() + 5_000_000)
        client.pump()
        cluster.wait(call)
        assert list(call.values) == [b"value"], call.error
        served[cluster.world.process_at(call.served_by).node] += 1
        cluster.run(seconds=pause)
    return served


def watch(client):
    client.core.watches.open(prefix_range(b"k"), lambda: None)
    client.pump()


def connections(cluster, client):
    return {cluster.world.process_at(endpoint).node for endpoint in client._streams}


@pytest.mark.heavy
@pytest.mark.parametrize("policy", [Consistency.STALE, Demand(5_000_000)])
@pytest.mark.parametrize(("region", "near"), [(0, VOTERS), (1, {101, 103}), (2, {102, 104})])
def test_reads_stay_in_the_region_whatever_the_tier(region, near, policy):
    cluster = tree(2, 2, regions=2)
    client = client_in(cluster, region)
    assert set(read(cluster, client, 12, policy, pause=1)) == near
    began_ms = cluster.now_ms
    assert set(read(cluster, client, 200, policy)) == near
    assert cluster.now_ms - began_ms < 2_000, "the fallback budget must not apply to the nearest voters"


@pytest.mark.heavy
def test_the_own_learner_is_found_among_many_firewalled_branches():
    cluster = tree(12, regions=12)
    for _ in range(4):
        client = client_in(cluster, 7)
        cluster.world.cut(both_ways([client.node], set(cluster.learners()) - {107}))
        assert read(cluster, client, 5) == {107: 5}


@pytest.mark.heavy
def test_sixteen_learners_share_the_reads_of_one_router_or_of_many_with_one_endpoint():
    cluster = tree(12, 3, 1)
    busy = read(cluster, client_in(cluster), 800)
    quiet = sum((read(cluster, client_in(cluster, seeds=[116]), 50) for _ in range(40)), Counter())
    for served in (busy, quiet):
        assert set(served) == set(cluster.learners())
        assert max(served.values()) <= 2 * served.total() / 16


@pytest.mark.heavy
def test_a_quiet_router_visits_every_learner_over_time():
    cluster = tree(6, 1)
    assert set(read(cluster, client_in(cluster), 80, pause=0.3)) == set(cluster.learners())


@pytest.mark.parametrize("seeds", [[101], [1, 2, 3, 101]])
def test_a_learner_among_the_endpoints_answers_at_once_while_all_else_is_cut_off(seeds):
    cluster = tree(2, regions=2)
    client, began_ms = client_in(cluster, 1, seeds), cluster.now_ms
    cluster.world.cut(both_ways([client.node, 101], [*VOTERS, 102]))
    assert read(cluster, client, 3) == {101: 3}
    assert cluster.now_ms - began_ms <= 20


@pytest.mark.parametrize("policy", [Consistency.STALE, Demand(5_000_000)])
@pytest.mark.parametrize("learners", [1, 3])
def test_a_silent_learner_delays_one_read_briefly(learners, policy):
    cluster = tree(learners)
    client = client_in(cluster)
    read(cluster, client, SINGLE_REPLICA_READS_MAX + 12, policy)
    cluster.world.network.swallow_streams([(101, client.node)])
    began_ms = cluster.now_ms
    assert 101 not in read(cluster, client, 10, policy)
    assert cluster.now_ms - began_ms < 10 * 5 + 2 * RouterLimits().hedge_ms_min


@pytest.mark.heavy
def test_a_reader_keeps_no_connection_to_a_voter_and_gets_each_map_once():
    cluster = tree(2)
    client, inputs = client_in(cluster), Counter()
    read(cluster, client, SINGLE_REPLICA_READS_MAX - 1)
    assert len(connections(cluster, client)) == 1
    read(cluster, client, SINGLE_REPLICA_READS_MAX)
    assert connections(cluster, client) == {101, 102}
    watch(client)
    client._on_input = lambda node, thing: inputs.update([thing if isinstance(thing, int) else type(thing)])
    read(cluster, client, 40, pause=1)
    assert connections(cluster, client) in ({101}, {102})
    assert not any(inputs[voter] for voter in VOTERS)
    assert inputs[SameMapReply] > 0 == inputs[MapReply]


@pytest.mark.parametrize("learners", [1, 2])
def test_a_watch_returns_with_the_near_learner(learners):
    cluster = tree(learners, regions=2)
    client = client_in(cluster, 1)
    watch(client)
    cluster.run(seconds=3)
    cluster.crash(101)
    cluster.run(seconds=12)
    cluster.restart(101)
    polls = requests_to(cluster, 101, ChangesRequest)
    cluster.run_until(lambda: bool(polls), seconds_max=12)
    cluster.run_until(lambda: connections(cluster, client) == {101}, seconds_max=3 * UNUSED_US_MAX / 1e6)


@pytest.mark.parametrize(("learners", "seed", "nodes"), [((), 1, VOTERS), ((3,), 101, {101, 102, 103})])
def test_the_watches_of_routers_with_one_endpoint_spread(learners, seed, nodes):
    cluster = tree(*learners)
    for _ in range(30):
        watch(client_in(cluster, seeds=[seed]))
    cluster.run(seconds=3)
    assert all(3 <= cluster.host(node).polls.count <= 20 for node in nodes)


@pytest.mark.heavy
def test_a_router_with_a_preferred_learner_looks_for_an_alternative_only_later():
    cluster = tree(2)
    client = client_in(cluster, seeds=[101])
    client.core.prefer(cluster.process(101).endpoint)
    read(cluster, client, 10, pause=1)
    assert not client.core.learners
    cluster.run(seconds=PREFERRED_SURVEY_DELAY_US[1] / 1e6)
    cluster.crash(*VOTERS, 101)
    assert read(cluster, client) == {102: 1}


@pytest.mark.heavy
def test_learners_join_a_random_world_with_regions():
    simulation = Simulation(SimulationOptions(seed=1, seconds=3, learners=(2, 1), regions=2, late_learners=2))
    simulation.run()
    assert simulation.world.effect_counts["late learner"] == 2


def test_the_error_of_a_firewalled_reader_names_its_learner():
    cluster = tree(1)
    client = client_in(cluster, seeds=[101])
    cluster.world.cut(both_ways([client.node], VOTERS))
    read(cluster, client)

    def error():
        call = client.core.read(b"key", Consistency.STALE, client.clock.now_us() + 8_000_000)
        client.pump()
        cluster.wait(call)
        return str(call.error)

    cluster.host(101).replicas[1].readable_from = NOT_CAUGHT_UP
    assert "has not caught up" in error()
    cluster.crash(101)
    assert cluster.process(101).endpoint in error()
