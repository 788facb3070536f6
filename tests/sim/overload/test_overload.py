"""Overloaded hosts keep completing calls in time, and all guarantees hold meanwhile."""

import pytest

from shardraft.requests import Consistency
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.flood import CALLS
from shardraft_router.core.reads import ReadLane
from tests.sim.overload.overload_clusters import (
    capacity,
    goodput,
    make_flood,
    rate_in_time,
    shed_requests,
    slow_cluster,
    until,
)

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("call", CALLS)
def test_most_of_the_capacity_is_completed_in_time_at_three_times_the_load(call):
    cluster = slow_cluster(shards=3, step_us=700, read_us=100)
    flood = make_flood(cluster, call)
    rate = capacity(cluster, flood)
    assert goodput(cluster, flood, 3 * rate) >= 0.7 * rate


def test_one_router_completes_counts_although_it_has_far_more_than_it_may_send():
    """A gateway is such a router. Its queue hides the surplus from the hosts."""
    cluster = slow_cluster(shards=8, step_us=350, read_us=50)
    flood = make_flood(cluster, "count", routers=1)
    flood.offer(1_000, until(cluster, 2.5))  # Ten times the capacity.
    assert rate_in_time(cluster, flood, 1.5, 1) >= 70
    assert shed_requests(cluster) > 0


@pytest.mark.replaces_code
@pytest.mark.parametrize("workload", [{"readers": 2}, {"transactions": True, "splits": True}], ids="-".join)
def test_invariants_hold_while_late_pages_begin_backoffs(monkeypatch, workload):
    """The workloads never queue that many pages, so here each answered page counts as the last of many late ones."""
    begun = []

    def back_off(lane, _, now_us):
        if lane.consistency is Consistency.LINEARIZABLE:
            begun.append(lane)
            lane._exchange.page_starts.answers_late(lane.route.leader, 1, now_us)

    monkeypatch.setattr(ReadLane, "back_off_if_late", back_off)
    simulate(SimulationOptions(seed=1, seconds=6.0, kinds=("overload", "crash any"), **workload))
    assert begun


def test_hundreds_of_patient_callers_are_never_refused():
    cluster = slow_cluster(shards=3, read_us=100)
    flood = make_flood(cluster, "list")
    assert capacity(cluster, flood, callers=200) > 0
    assert (flood.failed, shed_requests(cluster)) == (0, 0)


def test_a_router_keeps_its_lock_while_its_other_calls_are_refused():
    cluster = slow_cluster(shards=3, step_us=1_000)
    flood = make_flood(cluster, "transaction")
    client = flood.clients[0]
    claim = client.core.locks.claim(b"kept", b"", 3_000, 3_000_000, client.clock.now_us() + 3_000_000, lambda: None)
    client.pump()
    cluster.run_until(lambda: claim.is_acquired)
    flood.offer(400, until(cluster, 7))
    cluster.run(seconds=7)
    assert shed_requests(cluster) > 0
    assert claim.holds(client.clock.now_us())


@pytest.mark.parametrize("workload", [{"locks": True}, {"transactions": True, "splits": True}], ids="-".join)
def test_invariants_hold_under_overload_and_other_faults(workload):
    kinds = ("overload", "crash any", "isolate")
    report = simulate(SimulationOptions(seed=1, seconds=8.0, kinds=kinds, **workload))
    assert report.faults_by_kind["overload"] > 0


@pytest.mark.parametrize("routers", [16, 200])
def test_a_light_client_lists_keys_beside_a_flood_of_long_counts(routers):
    cluster = slow_cluster(hosts=1, shards=3, step_us=100, read_us=1_000)
    counts, lists = make_flood(cluster, "count", routers, 2_000_000), make_flood(cluster, "list", 1, 2_000_000)
    rate = capacity(cluster, counts, callers=4, seconds=4)
    counts.offer(5 * rate, until(cluster, 25))
    cluster.run(seconds=10)
    lists.offer(1, until(cluster, 13))
    assert rate_in_time(cluster, counts, 0, 15) >= 0.6 * rate
    assert lists.in_time > 10 * lists.failed
    assert shed_requests(cluster) > 0
