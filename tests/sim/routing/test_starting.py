"""Routers find their replicas through the directory, with few connections (docs/protocol/routing.md)."""

import attrs
import pytest

from shardraft.host import directory as building
from shardraft.sim.network import both_ways
from shardraft.wire.directory import decode_directory, encode_directory
from shardraft_router.core.routing import directory as copying
from tests.sim.cluster import Cluster
from tests.sim.routing.test_letting_go import dials_of
from tests.sim.routing.test_replica_choice import VOTERS, client_in, read
from tests.sim.watches.test_watch_outages import await_next_change, connections, start_watch, tree

pytestmark = pytest.mark.heavy


def start_fleet(cluster, size, seeds, seconds=12):
    clients = [client_in(cluster, seeds=seeds) for _ in range(size)]
    watchers = [start_watch(client) for client in clients]
    cluster.run(seconds=seconds)
    assert all(watcher.is_started for watcher in watchers)
    return clients, watchers


def dials(clients, nodes=None):
    return sum(count for client in clients for node, count in client.dials.items() if nodes is None or node in nodes)


def listed_by(cluster, node):
    return {entry.host for entry in cluster.host(node).tree.directory.entries}


def delay_connections(cluster, client, delay_us):
    connected = client._connected
    client._connected = lambda endpoint: cluster.world.agenda.after(delay_us, connected, endpoint)


def test_every_process_lists_all_learners_and_drops_one_that_has_left():
    cluster = tree(3, 2)
    learners = set(cluster.learners())
    assert all(listed_by(cluster, node) == learners for node in VOTERS | learners)
    cluster.crash(105, 1)
    cluster.run(seconds=5)
    assert all(listed_by(cluster, node) == learners - {105} for node in (VOTERS | learners) - {105, 1})
    cluster.crash(2)
    cluster.isolate(101)
    cluster.run(seconds=10)
    assert all(cluster.host(node).tree.directory.is_outdated for node in (3, 101, 102))


@pytest.mark.parametrize(("learners", "parts"), [((), 0), ((2, 2), 0), ((2,), 2)])
def test_a_watch_starts_with_one_connection(learners, parts):
    cluster = tree(*learners, shards=4, parts=parts)
    nodes = cluster.learners() or sorted(VOTERS)
    clients, _ = start_fleet(cluster, 24, nodes)
    assert dials(clients) == dials(clients, nodes) <= 1.2 * len(clients) * max(parts, 1)
    assert set(connections(cluster, *clients)) == set(nodes)


@pytest.mark.replaces_code
@pytest.mark.parametrize("delay_us", [0, 700_000])
def test_the_watchers_of_a_killed_learner_go_to_other_learners(delay_us):
    cluster = tree(4, shards=2)
    clients, watchers = start_fleet(cluster, 24, [1, 2, 3])
    orphans = connections(cluster, *clients)[101]
    for client in clients:
        dials_of(client)
        delay_connections(cluster, client, delay_us)
    cluster.crash(101)
    await_next_change(cluster, watchers, 2)
    cluster.run(seconds=30)
    assert orphans >= 3
    assert dials(clients, VOTERS) == 0
    assert dials(clients, {102, 103, 104}) <= 1.2 * orphans


def test_neither_an_idle_watcher_nor_a_reader_probes_a_voter():
    cluster = tree(2)
    cluster.write(b"key", b"value")
    clients, _ = start_fleet(cluster, 1, [101])
    clients.append(client_in(cluster, seeds=[101]))
    read(cluster, clients[1], 100, pause=5)
    assert dials(clients, VOTERS) == 0


def test_a_new_learner_gets_its_share_of_idle_watchers_without_a_voter():
    cluster = tree(3, seed=2)
    cluster.crash(103)
    cluster.run(seconds=3)
    clients, _ = start_fleet(cluster, 36, [101, 102])
    cluster.restart(103)
    cluster.run(seconds=60)
    assert connections(cluster, *clients)[103] >= len(clients) / 3 / 2
    assert dials(clients, VOTERS) == 0


@pytest.mark.parametrize("learners", [(), (2,)])
def test_an_unreachable_endpoint_delays_a_start_by_at_most_a_quarter_of_a_second(learners):
    cluster = tree(*learners)
    seeds, delays_ms = [*cluster.learners(), 1, 2], []
    for _ in range(16):
        client, began_ms = client_in(cluster, seeds=seeds), cluster.now_ms
        cluster.world.cut(both_ways([client.node], seeds[:1]))
        watcher = start_watch(client)
        cluster.run_until(lambda watcher=watcher: watcher.is_started, seconds_max=1)
        delays_ms.append(cluster.now_ms - began_ms)
    assert 100 < max(delays_ms) <= 250


@pytest.mark.replaces_code
@pytest.mark.parametrize(("delay_us", "dials_max"), [(150_000, 1), (500_000, 3)])
def test_slow_seeds_do_not_cause_a_storm_of_dials(delay_us, dials_max):
    cluster = tree(8)
    client = client_in(cluster, seeds=cluster.learners())
    delay_connections(cluster, client, delay_us)
    watcher = start_watch(client)
    cluster.run(seconds=0.9)
    assert watcher.is_started
    assert dials([client]) <= dials_max


@pytest.mark.parametrize("region", [0, 1, 2])
def test_reads_stay_in_the_region_whichever_endpoint_is_dialed_first(region):
    cluster = Cluster(learners=(4,), regions=2)
    cluster.write(b"key", b"value")
    cluster.settle()
    cluster.run(seconds=2)
    regions = cluster.world.network.regions
    for _ in range(8):
        served = read(cluster, client_in(cluster, region, [*VOTERS, *cluster.learners()]), 12)
        assert {regions.get(node, 0) for node in served} == {region}


@pytest.mark.nightly
@pytest.mark.replaces_code
def test_a_tree_beyond_the_bound_is_sampled_and_shared_evenly(monkeypatch):
    monkeypatch.setattr(building, "DIRECTORY_ENTRIES_MAX", 3)
    monkeypatch.setattr(copying, "UNSAMPLED_MAX", 25)
    cluster = tree(4, 2)
    assert len(listed_by(cluster, 101)) == 3
    clients, _ = start_fleet(cluster, 48, [101], seconds=240)
    assert set(connections(cluster, *clients)) == set(cluster.learners())
    assert max(connections(cluster, *clients).values()) <= 2 * len(clients) / 6
    assert dials(clients, VOTERS) == 0
    reader = client_in(cluster, seeds=[101])
    known = reader.core._replicas.ranking.reports.directory
    start_watch(reader)
    cluster.run_until(lambda: 106 in known.by_host, seconds_max=600)
    cluster.crash(106)
    for client in clients:
        client.kill()
    cluster.run_until(lambda: 106 not in known.by_host, seconds_max=1_200)


@pytest.mark.replaces_code
@pytest.mark.parametrize(
    "endpoint", ["learner:7400" + " " * 70_000, "learner:" + "0" * 70_000 + "1"], ids=["pad", "port"]
)
def test_a_learner_with_an_overlong_address_is_left_out_of_the_directory(endpoint):
    cluster = tree(2)
    parents = cluster.host(102).tree.learner._parents
    parents.change_hello(attrs.evolve(parents.child_hello, endpoint=endpoint))
    cluster.run(seconds=2)
    for node in VOTERS:
        assert listed_by(cluster, node) == {101}
        directory = cluster.host(node).tree.directory
        assert decode_directory(encode_directory(directory)) == directory


def test_the_first_reads_of_a_router_spread_over_as_many_learners_as_later_ones():
    cluster = tree(6)
    cluster.write(b"key", b"value")
    for _ in range(4):
        served = read(cluster, client_in(cluster, seeds=[1]), 16, pause=0.1)
        assert max(served.values()) <= 16 / 4
