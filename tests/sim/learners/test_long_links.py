"""The read tree over long and thin links (docs/protocol/reads.md, "Proofs", and docs/protocol/tree.md)."""

import pytest

from shardraft.host.reads.proofs import KEEP_FRESH_US
from shardraft.learner.sources import SENDER_WAIT_US_MAX
from shardraft.requests import ChangesRequest
from shardraft.sim.network import LinkQuality, both_ways
from shardraft_router.core import RouterLimits
from shardraft_router.core.freshness import Demand
from tests.sim.cluster import Cluster
from tests.sim.learners.test_healing_tree import SHORT_LOGS, Scenario
from tests.sim.watches.test_local_replicas import is_local, open_replica
from tests.sim.watches.test_watches import requests_to

VOTERS = [1, 2, 3]


def separate(cluster, near, far, round_trip_ms, **quality):
    for direction in both_ways(near, far):
        cluster.world.network.special[direction] = LinkQuality(delay_us=500 * round_trip_ms, jitter_us=5_000, **quality)


def branch(tiers, round_trip_ms):
    """Return a cluster, and a client that is beside its learners and far from its voters."""
    cluster = Cluster(shards=2, learners=(1,) * tiers)
    separate(cluster, VOTERS, cluster.learners(), round_trip_ms)
    cluster.write(b"w/a", b"1")
    cluster.settle()
    client = cluster.world.add_client(RouterLimits())
    separate(cluster, VOTERS, [client.node], round_trip_ms)
    if tiers:
        client.core.prefer(cluster.process(cluster.learners()[-1]).endpoint)
    return cluster, client


def read(cluster, client, age_us_max):
    """Return the tier that answered a bounded read, and the milliseconds that it took."""
    began_ms = cluster.now_ms
    call = client.core.read(b"w/a", Demand(age_us_max), client.clock.now_us() + 10_000_000)
    call.waiter = None
    client.pump()
    cluster.wait(call)
    assert call.values[0] == b"1"
    return call.tier, cluster.now_ms - began_ms


@pytest.mark.sweep
@pytest.mark.parametrize("tiers", [0, 1, 2])
def test_a_distant_in_memory_replica_reads_from_memory(tiers):
    cluster, client = branch(tiers, 300)
    replica = open_replica(cluster, client)
    cluster.run(seconds=2)
    polls = [requests_to(cluster, voter, ChangesRequest) for voter in VOTERS]
    local = 0
    for _ in range(200):
        cluster.run(seconds=0.025)
        local += is_local(client, replica)
    assert local >= 190
    assert any(polls) == (tiers == 0)


@pytest.mark.parametrize("tiers", [1, 2])
def test_occasional_bounded_reads_do_not_wait_for_the_line_and_proofs_stop_after_them(tiers):
    cluster, client = branch(tiers, 300)
    read(cluster, client, 1_000_000)
    for _ in range(4):
        cluster.run(seconds=1.3)
        tier, took_ms = read(cluster, client, 1_000_000)
        assert (tier, took_ms < 20) == (tiers, True)
    cluster.run(seconds=KEEP_FRESH_US / 1e6 + 4)
    assert all(not cluster.host(node).proofs._active for node in cluster.learners())


def test_a_distant_learner_waits_for_its_proof_and_tries_no_other_parent():
    cluster, client = branch(1, 300)
    read(cluster, client, 0)
    cluster.run(seconds=5)
    assert read(cluster, client, 0)[0] == 1
    assert len(cluster.host(101).tree.learner._links) == 1


def test_a_learner_returns_to_its_first_parent():
    scenario = Scenario({101: (1,), 102: (101, 2)}).begin()
    scenario.crash(101)
    scenario.run(seconds=1)
    assert scenario.parents() == {102: 2}
    scenario.restart(101)
    scenario.run_until(lambda: scenario.parents()[102] == 101)


def test_a_learner_does_not_return_to_a_leader_that_sent_it_away():
    scenario = Scenario({101: (3, 1), 102: (3, 1)}, leader_children_max=1).begin()
    scenario.run(seconds=12)
    for _ in range(20):
        assert sorted(scenario.parents().values()) == [1, 3]
        scenario.run(seconds=1)


@pytest.mark.parametrize(("round_trip_ms", "sender"), [(2, 101), (160, 1)])
def test_a_learner_copies_only_from_a_near_neighbor(round_trip_ms, sender):
    scenario = Scenario({101: (1,), 102: (1,)}, **SHORT_LOGS)
    separate(scenario, [101], [*VOTERS, 102], round_trip_ms)
    scenario.restart(101)
    scenario.run_until(lambda: scenario.has_all(101))
    sent = {host: scenario.snapshots_sent_by(host) for host in (1, 101)}
    scenario.begin()
    assert [host for host, connections in sent.items() if connections] == [sender]


def half_copied():
    scenario = Scenario({101: (1, 2)}, **SHORT_LOGS, snapshot_chunk_bytes=1024, snapshot_bytes_per_second_max=4_000)
    for number in range(100):
        scenario.write(b"more%d" % number, bytes(500))
    scenario.run(seconds=1)
    scenario.restart(101)
    scenario.run(seconds=6)
    assert scenario.host(101).snapshots.chunks_received(1) > 1
    return scenario


@pytest.mark.heavy
@pytest.mark.parametrize("seconds", [3, 60])
def test_a_snapshot_resumes_after_a_break_although_another_parent_answers_first(seconds):
    scenario = half_copied()
    snapshots = scenario.host(101).snapshots
    received = snapshots.chunks_received(1)
    scenario.isolate(101)
    scenario.run(seconds=seconds)
    scenario.heal()
    scenario.world.cut(both_ways([101], [1]))
    for _ in range(250):
        scenario.run(seconds=0.01)
        assert all(scenario.host(other).snapshots.needed_above(1) is None for other in (2, 3)), "a snapshot has begun"
    scenario.heal()

    def is_done():
        assert snapshots.chunks_received(1) >= received
        return scenario.has_all(101)

    scenario.run_until(is_done, seconds_max=30)


@pytest.mark.heavy
def test_a_snapshot_starts_again_if_its_sender_is_dead():
    scenario = half_copied()
    scenario.crash(1)
    scenario.run(seconds=SENDER_WAIT_US_MAX / 1e6)
    assert scenario.parents()[101] != 1
    scenario.run_until(lambda: scenario.has_all(101), seconds_max=30)


def test_a_distant_parent_may_be_silent_for_several_round_trips():
    scenario = Scenario({101: (1, 2)})
    separate(scenario, [101], VOTERS, 300)
    scenario.begin().run(seconds=5)
    links = scenario.host(101).tree.learner._links
    [connection] = links
    scenario.process(1).pause(60_000_000)
    scenario.run(seconds=1.8)
    assert connection in links
    scenario.run(seconds=1.5)
    assert connection not in links
