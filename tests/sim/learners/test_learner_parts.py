"""Learners that are divided into parts (docs/protocol/tree.md, "Parts")."""

import pytest

from shardraft.admin.view import view_of
from shardraft.config import Limits
from shardraft.errors import Unavailable
from shardraft.learner.feed import Feed
from shardraft.learner.messages import ChildHello, Referral
from shardraft.levels import FEATURE_LEVEL
from shardraft.requests import Consistency, ReadRequest, StatusRequest
from shardraft.requests.recovery import InventoryRequest
from shardraft.shards.parts import part_endpoints
from shardraft.sim.faults.parents import KINDS, sources_of
from shardraft.sim.network import both_ways
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from tests.sim.cluster import Cluster
from tests.sim.reads.catch_up_scenarios import ask
from tests.sim.routing.test_replica_choice import VOTERS, client_in

KEYS = [b"key %d" % number for number in range(40)]
FIRST = {101, 1101, 2101}
"""The parts of the first learner. The second has two parts, and the third is undivided."""


def tree(*learners, shards=4, parts=3, **options):
    cluster = Cluster(learners=learners, shards=shards, parts=parts, **options)
    cluster.wait(*[cluster.put(key, key) for key in KEYS])
    cluster.settle()
    cluster.run(seconds=3)
    return cluster


def read_all(cluster, client, policy=Consistency.STALE):
    """Read all keys, and return the nodes that answered."""
    calls = [client.core.read(key, policy, client.clock.now_us() + 5_000_000) for key in KEYS]
    client.pump()
    cluster.wait(*calls)
    assert [call.error or call.values[0] for call in calls] == KEYS
    return {cluster.world.process_at(call.served_by).node for call in calls}


def sources(cluster, *nodes):
    return {shard: host for node in nodes for shard, host in sources_of(cluster.process(node)).items()}


@pytest.mark.heavy
def test_each_shard_has_one_part_which_also_gets_the_shards_split_from_it():
    cluster = tree(1, 1, 1, splits=True)
    cluster.split(cluster.split(1, b"\x00\x40"), b"\x00\x80")
    cluster.settle()
    cluster.run(seconds=1)
    assert [sorted(cluster.host(node).replicas) for node in sorted(FIRST)] == [[1, 4, 5, 6], [2], [3]]
    assert sources(cluster, 102, 1102) == {1: 101, 2: 1101, 3: 2101, 4: 101, 5: 101, 6: 101}
    assert sources(cluster, 103) == {1: 102, 2: 1102, 3: 102, 4: 1102, 5: 102, 6: 102}
    assert cluster.world.snapshots_installed == 0
    assert not read_all(cluster, client_in(cluster)) & VOTERS


@pytest.mark.parametrize("restarts", [False, True])
def test_a_part_neither_serves_nor_lists_the_shards_of_other_parts(restarts):
    cluster = tree(1)
    if restarts:
        cluster.crash(1101)
        cluster.restart(1101)
    read = ask(cluster, 1101, lambda number: ReadRequest(number, 1, 1, 1000, Consistency.STALE, [b"\0\0key"]))
    assert isinstance(read.error, Unavailable)
    assert [each.shard for each in ask(cluster, 1101, InventoryRequest).holdings] == [2]
    assert not cluster.host(1101).tree.feed.holds(1)


def test_a_part_is_ready_and_current_with_only_its_own_shards():
    cluster = tree(1)
    replies = [ask(cluster, node, StatusRequest) for node in cluster.world.processes]
    assert all(reply.readiness.ready for reply in replies)
    assert [each.lag_entries for each in view_of(replies, shard_map=cluster.world.shard_map).learners] == [0, 0, 0]


@pytest.mark.parametrize("policy", [Consistency.STALE, Demand(5_000_000)])
def test_a_router_sends_each_read_straight_to_its_part(policy):
    cluster = tree(1, shards=8, parts=8)
    client = client_in(cluster)
    read_all(cluster, client, policy)
    cluster.run(seconds=1)
    counters = [cluster.host(node).outbox.counters for node in cluster.learners()]
    before = sum(each.read_requests for each in counters)
    assert read_all(cluster, client, policy) == set(cluster.learners())
    assert sum(each.read_requests for each in counters) - before == 8


@pytest.mark.parametrize("is_advertised", [True, False])
def test_one_address_suffices_after_a_restart_without_voters(is_advertised):
    cluster = tree(1)
    cluster.crash(*VOTERS, *FIRST)
    cluster.restart(*FIRST)
    for node in () if is_advertised else FIRST:
        cluster.host(node).tree.learner.endpoint = ""
    assert read_all(cluster, client_in(cluster, seeds=[1101])) == FIRST


def test_a_router_uses_the_advertised_addresses_if_only_one_port_is_forwarded():
    cluster = tree(1)
    cluster.crash(*VOTERS)
    forwarded = part_endpoints(101, 3, "node101:9000")
    cluster.world.vacated.update(forwarded[1:])
    assert read_all(cluster, cluster.world.add_client(RouterLimits(), lambda call: None, (forwarded[0],))) == FIRST


def test_a_preference_for_a_part_applies_to_its_whole_learner():
    cluster = tree(3)
    client = client_in(cluster, seeds=[1102])
    client.core.prefer(cluster.process(1102).endpoint)
    for _ in range(3):
        assert read_all(cluster, client) == {102, 1102}
    cluster.crash(102)
    assert 1102 in read_all(cluster, client)


def test_a_preference_for_a_part_that_was_always_down_applies_to_the_other_parts():
    cluster = tree(3)
    cluster.crash(102)
    client = client_in(cluster, seeds=[102, 1102])
    client.core.prefer(cluster.process(102).endpoint)
    read_all(cluster, client)
    for _ in range(3):
        served = read_all(cluster, client)
        assert 1102 in served
        assert 1101 not in served, "its only shard is also in part 1102, which is preferred"


def test_a_child_that_cannot_reach_the_voters_finds_all_parts_of_its_parent():
    cluster = Cluster(learners=(1, 1), shards=4, parts=3)
    cluster.world.cut(both_ways([102, 1102], VOTERS))
    cluster.settle()
    assert sources(cluster, 102, 1102) == {1: 101, 2: 1101, 3: 2101, 4: 101}


def test_only_the_shards_of_a_failed_part_fail_over_and_they_return():
    cluster = tree(1, 1)
    before = sources(cluster, 102, 1102)
    cluster.crash(1101)
    cluster.run(seconds=10)
    during = sources(cluster, 102, 1102)
    assert during[2] in VOTERS
    assert during | {2: 1101} == before
    cluster.restart(1101)
    cluster.run_until(lambda: sources(cluster, 102, 1102) == before, seconds_max=60)


def test_a_child_returns_to_a_parent_that_no_longer_has_parts():
    cluster = tree(1, 1, shards=3)
    cluster.crash(*FIRST)
    cluster.world.reassigned[cluster.process(101).endpoint] = cluster.process(1)
    cluster.world.cut(both_ways([1102], [2, 3]))
    cluster.world.vacated.add(cluster.process(1).endpoint)
    cluster.run_until(lambda: sources(cluster, 1102) == {2: 1}, seconds_max=60)


def test_the_parts_of_a_learner_count_as_one_child():
    feed = Feed(1, Limits().replace(children_max=2, guests_max=1, leader_children_max=1), 100)

    def referred():
        return [host for host, messages in feed.take_ready().messages if isinstance(messages[-1], Referral)]

    for host in (101, 102, 1101, 1102, 103, 1103):
        feed.handle_hello(host, ChildHello(host, "", (), FEATURE_LEVEL, parts=2))
    assert referred() == [103, 1103]
    feed.shed_children()
    assert referred() == [102, 1102]


@pytest.mark.parametrize("endpoint", ["", "https://example.com:8443", "name:1", "name:65535"])
def test_no_addresses_are_derived_without_a_port_range(endpoint):
    assert part_endpoints(1101, 3, endpoint) == []


@pytest.mark.seeds
@pytest.mark.parametrize(
    "world",
    [
        {"splits": True, "readers": 1, "watchers": 1, "local_replicas": True},
        {"kinds": KINDS, "learners": (2, 2)},
        {"splits": True, "disaster": True},
    ],
    ids=["splits", "failover", "recovery"],
)
def test_parts_keep_all_guarantees_under_faults(world):
    assert simulate(SimulationOptions(seed=1, shards=4, parts=3, seconds=8, **world)).faults
