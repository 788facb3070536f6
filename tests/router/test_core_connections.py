"""Connecting on demand, probing, and hedged reads."""

import pytest

from shardraft.errors import NotYet, Unavailable
from shardraft.kv.commands import ADD
from shardraft.levels import LEVEL_CUTS
from shardraft.requests import Consistency, ErrorReply, MapRequest, ReadRequest
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from shardraft_router.core.routing.links import SLOW_LEADER_US
from shardraft_router.core.routing.probes import PAUSED_WAIT_US
from shardraft_router.core.routing.ranking import FIRST_PROBES_MAX, LEARNERS_MIN, SINGLE_REPLICA_READS_MAX
from shardraft_router.core.routing.replicas import LACKING_AVOID_US_MAX
from shardraft_router.core.routing.round_trips import QUEUEING_US_MAX, SLOW_REPLIES, RecentMinimum
from shardraft_router.core.transactions.runs import TransactionRun
from tests.router.cluster import FakeCluster, World, at, learner_at
from tests.router.scanning import start_scan
from tests.router.test_core_demands import TreeCluster, read

KEYS = [b"key %02d" % number for number in range(20)]


def stale_read(world):
    call = world.read(KEYS[0], stale=True)
    world.settle()
    return call


def spread_reads(world):
    """Make the first reads, after which a router uses several replicas."""
    for _ in range(SINGLE_REPLICA_READS_MAX):
        stale_read(world)


def test_one_read_needs_one_endpoint_and_the_leader():
    used = set()
    for seed in range(20):
        world = World(FakeCluster(hosts=12, shards=1), endpoints=map(at, range(1, 13)), seed=seed)
        call = world.read(b"key")
        world.pass_time(1)
        assert call.served_by == at(1)
        assert len(world.connected) <= 2
        used |= set(world.connected)
    assert len(used) > 6


def test_the_other_voters_are_connected_before_a_silent_leader_is_given_up():
    world = World(FakeCluster(shards=1))
    world.lose = lambda endpoint, request: isinstance(request, ReadRequest)
    world.read(b"key")
    world.pass_time(SLOW_LEADER_US / 1e6)
    assert set(world.connected) == {at(1), at(2), at(3)}


def test_a_former_leader_that_never_connects_delays_a_call_briefly():
    world = World(FakeCluster(shards=1), endpoints=[at(2)])
    world.cluster.lead(3)
    world.unreachable.add(at(1))
    call = world.read(b"key")
    world.pass_time(SLOW_LEADER_US / 1e6)
    assert call.served_by == at(3)


def test_a_router_whose_endpoint_dies_settles_on_another_host():
    world = World(FakeCluster(shards=1))
    world.settle()
    world.kill(at(1))
    world.pass_time(1)
    assert len(world.connected) == 1


def test_a_first_addition_through_a_learner_reaches_the_leader():
    world = World(FakeCluster(shards=1, learners={11: 1}), endpoints=[learner_at(11)])
    world.core.additions.add(b"counter", 1, 0, world.deadline(), False)
    world.pass_time(1)
    assert [batch.kinds for batch in world.cluster.batches] == [bytes([ADD])]


def test_a_learner_without_the_data_neither_slows_nor_throttles_reads():
    cluster = TreeCluster(set(), False)
    cluster.learners = cluster.learners[:1]
    world = World(cluster, limits=RouterLimits(fallback_burst_max=1, fallbacks_per_second=1))
    is_new = lambda endpoint, request: endpoint == learner_at(11) and isinstance(request, ReadRequest)  # noqa: E731
    world.refuse = lambda *sent: Unavailable("it has not caught up") if is_new(*sent) else None
    for _ in range(120):
        assert all(read(world).served_by for _ in range(5))
        world.pass_time(1)
    assert sum(is_new(*sent) for sent in world.sent) <= 10
    world.refuse = lambda *sent: None
    world.pass_time(LACKING_AVOID_US_MAX / 1e6)
    assert read(world).tier == 1


def test_probes_of_many_unreachable_learners_are_paced():
    world = World(FakeCluster(shards=1, learners=dict.fromkeys(range(100, 300), 1)))
    world.unreachable = {learner.endpoint for learner in world.cluster.learners}
    call = stale_read(world)
    world.pass_time(0.5)
    assert call.served_by
    assert len(world.unreachable.intersection(world.wanted)) == 4, "the probes double without a further call"
    world.pass_time(1.25)
    assert len(world.unreachable.intersection(world.wanted)) == FIRST_PROBES_MAX + LEARNERS_MIN


def test_after_a_pause_of_the_driver_a_read_waits_briefly_for_probes():
    world = World(FakeCluster(shards=1, learners={11: 1, 12: 1}))
    world.lose = lambda endpoint, request: endpoint == learner_at(12) and isinstance(request, MapRequest)
    spread_reads(world)
    world.pass_time(0.5)
    world.core.resumed(world.now_us)
    call = stale_read(world)
    assert not call.done
    world.pass_time(PAUSED_WAIT_US / 1e6)
    assert call.served_by == learner_at(11)


@pytest.mark.parametrize(("took_us", "expected_us"), [(QUEUEING_US_MAX, 500), (200_000, 200_000)])
def test_a_distance_rises_with_a_longer_route_but_not_with_load(took_us, expected_us):
    distance = RecentMinimum(QUEUEING_US_MAX)
    distance.add(0, 500)
    for second in range(1, SLOW_REPLIES + 1):
        assert distance.us == 500
        distance.add(second * 10**6, second * 10**6 + took_us)
    assert distance.us == expected_us


@pytest.mark.parametrize("lag_us", [25_000, 200_000])
def test_a_learner_that_a_busy_client_measures_late_still_replaces_the_voters(lag_us):
    world = World(FakeCluster(shards=1))
    stale_read(world)

    def lag(endpoint, request):
        world.now_us += lag_us
        return False

    world.lose, world.cluster.learners = lag, FakeCluster(learners={11: 1}).learners
    tiers = [stale_read(world).tier for _ in range(400)]
    assert set(tiers[-100:]) == {1}


def silent_tree(**limits):
    world = World(FakeCluster(learners={11: 1, 12: 1}), limits=RouterLimits(**limits)).ready()
    world.core.put_many(KEYS, KEYS, world.deadline())
    spread_reads(world)
    world.holding = True
    return world


@pytest.mark.parametrize("winner", [0, 1])
def test_either_reply_completes_a_hedged_read(winner):
    world = silent_tree()
    call = stale_read(world)
    world.pass_time(RouterLimits().hedge_ms_min / 1000)
    first, second = world.outbox[winner], world.outbox[1 - winner]
    world.deliver(*first)
    world.deliver(*second)
    assert first[0] != second[0]
    assert (call.served_by, call.values) == (first[0], [KEYS[0]])


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("step", [1, -1])
def test_a_hedged_scan_returns_each_key_once(ordered, step):
    world, keys = silent_tree(), []
    scan = start_scan(
        world.core, prefix=b"", start=None, end=None, limit=None, ordered=ordered, consistency=Consistency.STALE
    )
    scan.step(world.deadline())
    world.settle()
    originals = len(world.outbox)
    world.pass_time(0.3)
    assert len(world.outbox) > originals
    world.outbox, world.holding = world.outbox[::step], False
    while not scan.finished:
        world.settle()
        if scan.step(world.deadline()) is None:
            keys += [row[0] for row in scan.take_rows()]
    assert sorted(keys) == KEYS


def test_hedged_reads_have_a_budget():
    world = silent_tree(fallback_burst_max=1, fallbacks_per_second=1)
    stale_read(world)
    world.pass_time(0.9)
    assert len([request for _, request in world.outbox if isinstance(request, ReadRequest)]) == 2


def test_a_transaction_waits_for_the_feature_level_before_it_validates_absent_keys():
    cluster = FakeCluster(shards=1, learners={11: 1})
    cluster.feature_level = LEVEL_CUTS
    world = World(cluster, endpoints=[learner_at(11)])
    world.settle()
    run = TransactionRun(world.core.transactions, world.deadline(), lambda: world.now_us, lambda: None)
    run.begin()
    for key in KEYS[:2]:
        run.workspace.record_read(key, None, 0)
    world.core.tasks.spawn(run.commit())
    world.pass_time(1)
    # The fake cluster reports no deleted index, so the second read is inconclusive.
    reads = [request.consistency for _, request in world.sent if isinstance(request, ReadRequest)]
    assert reads == [Consistency.LINEARIZABLE, Consistency.SNAPSHOT]


def test_a_first_addition_asks_again_for_a_map_that_was_refused():
    world = World(FakeCluster(shards=1))
    world.refuse = lambda *sent: Unavailable("this host has no shard map yet")
    call = world.core.additions.add(b"counter", 1, 0, world.deadline(), False)
    world.pass_time(0.1)
    world.refuse = lambda *sent: None
    world.pass_time(1)
    assert (call.done, call.error) == (True, None)


def test_a_read_leaves_a_lagging_tier_whose_refusals_arrive_after_hedging():
    cluster = TreeCluster(set(), False)
    cluster.learners = FakeCluster(learners=dict.fromkeys(range(11, 19), 1)).learners
    world, held = World(cluster), []
    for _ in range(200):
        world.read(b"key", stale=True)
        world.settle()

    def hold(endpoint, request):
        is_held = isinstance(request, ReadRequest) and cluster.host_of(endpoint)[1] > 0
        if is_held:
            held.append((world.deadline(0.25), endpoint, ErrorReply(request.request_id, NotYet(applied_index=0))))
        return is_held

    world.lose, began_us = hold, world.now_us
    call = world.core.read(b"key", Demand(is_causal=True), world.deadline())
    while not call.done:
        world.pass_time(0.01)
        while held and held[0][0] <= world.now_us:
            world.core.received(*held.pop(0)[1:], world.now_us)
    assert world.now_us - began_us <= 500_000
    assert (call.error, call.tier) == (None, 0)
