"""A replica serves no reads until it has caught up once, and always afterwards."""

import pytest

from shardraft.host.reads.proofs import DISTANT_US
from tests.sim.cluster import Cluster
from tests.sim.reads.catch_up_scenarios import SCENARIOS, cluster_before_its_learners, serves, slow_down


def is_ready(cluster, node):
    return cluster.host(node).readiness.status(cluster.process(node).clock.now_us()).ready


@pytest.mark.parametrize("name", SCENARIOS)
def test_no_read_misses_what_was_committed_before_its_replica_existed(name):
    SCENARIOS[name](1)


@pytest.mark.parametrize("has_indexes", [True, False], ids=["with catch-up indexes", "old directory"])
def test_a_learner_that_was_ready_serves_after_a_restart_without_a_parent(has_indexes):
    cluster = cluster_before_its_learners()
    learner = cluster.learners()[0]
    cluster.restart(learner)
    cluster.run_until(lambda: is_ready(cluster, learner))
    cluster.crash(learner, *cluster.members())
    if not has_indexes:
        cluster.world.invariants.stores[learner].catch_up_indexes.clear()
    cluster.restart(learner)
    cluster.run(seconds=0.1)
    assert is_ready(cluster, learner)
    assert serves(cluster, learner)


def test_a_router_reads_elsewhere_while_a_learner_is_not_ready():
    cluster = cluster_before_its_learners()
    learner = cluster.learners()[0]
    slow_down(cluster, learner)
    cluster.restart(learner)
    cluster.run_until(lambda: bool(cluster.host(learner).replicas))
    cluster.client().core.prefer(cluster.process(learner).endpoint)
    cluster.wait(call := cluster.get(b"old", stale=True))
    assert (call.values[0], call.tier) == (b"value", 0)
    assert not is_ready(cluster, learner)


def test_a_new_voter_serves_once_it_has_caught_up():
    cluster = Cluster(spares=1)
    cluster.write(b"old", b"value")
    slow_down(cluster, 4)
    cluster.request_members(add=4)
    cluster.run_until(lambda: bool(cluster.host(4).replicas))
    assert not serves(cluster, 4)
    cluster.run(seconds=3)
    assert serves(cluster, 4)


def test_a_voter_serves_stale_reads_after_a_restart_without_a_leader():
    cluster = Cluster()
    cluster.write(b"old", b"value")
    cluster.run(seconds=80)  # Until the state is flushed.
    cluster.crash(*cluster.members())
    cluster.restart(1)
    cluster.run(seconds=0.1)
    assert serves(cluster, 1)


def test_a_split_keeps_a_learner_ready_and_its_new_shard_needs_no_leader():
    cluster = Cluster(learners=(1,), splits=True)
    [learner] = cluster.learners()
    cluster.write(b"old", b"value")
    cluster.run_until(lambda: is_ready(cluster, learner))
    cluster.world.splitter.split(1, cluster.world.shard_map.routing_key(b"old")[:2])

    def has_split():
        assert is_ready(cluster, learner)
        return sum(replica.serving for replica in cluster.host(learner).replicas.values()) == 2

    cluster.run_until(has_split)
    cluster.crash(*cluster.members())
    assert serves(cluster, learner)
    cluster.crash(learner)
    cluster.restart(learner)
    cluster.run(seconds=0.1)
    assert serves(cluster, learner)


def below_a_cut_off_parent():
    cluster = cluster_before_its_learners()
    parent, child = cluster.learners()
    cluster.restart(parent)
    cluster.run(seconds=1)
    for voter in cluster.members():
        cluster.cut_one_way(voter, parent, child)
    return cluster, child


def test_an_empty_replica_of_an_earlier_version_gets_a_catch_up_index():
    cluster, child = below_a_cut_off_parent()
    store = cluster.world.invariants.stores[child]
    store.save_shard_map(cluster.world.shard_map)
    store.catch_up_indexes.clear()
    for _ in range(2):
        cluster.restart(child)
        cluster.run(seconds=1)
        assert cluster.host(child).replicas[1].machine.last_applied
        assert not serves(cluster, child)
        cluster.crash(child)


def test_an_outage_while_a_learner_joins_is_not_taken_for_distance():
    cluster, child = below_a_cut_off_parent()
    cluster.restart(child)
    cluster.run(seconds=2)
    cluster.heal()
    cluster.settle()
    assert cluster.host(child).proofs._shards[1].round_trip_us < DISTANT_US
