"""A majority is lost permanently after other faults, and survivors crash during the recovery."""

from __future__ import annotations

import pytest

from shardraft.admin.recover import recover
from shardraft.config import HostConfig
from shardraft.errors import Compacted
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.operators.procedures import SimAdmin
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.scenarios.disaster import Aftermath
from shardraft.sim.workloads.recovery_clients import RecoveryClients
from shardraft.sim.world import World
from tests.sim.cluster import Cluster
from tests.sim.splits.split_scenarios import WALL_US


@pytest.mark.heavy
def test_a_cluster_is_recovered_after_losing_its_majority() -> None:
    report = simulate(SimulationOptions(seed=0, seconds=1.0, faults=False, disaster=True))
    assert any(kind.startswith("recovery") for kind in report.faults_by_kind)
    assert report.checked["replicas_compared"] == 6


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize(("hosts", "spares"), [(3, 0), (5, 0), (3, 2)])
def test_nothing_that_a_survivor_held_is_lost(hosts: int, spares: int, seed: int) -> None:
    report = simulate(SimulationOptions(seed=seed, hosts=hosts, spares=spares, seconds=3.0, disaster=True))
    assert report.checked["replicas_compared"] >= 6


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "features", [{"locks": True, "readers": 2, "watchers": 1}, {"planner": True, "spares": 2}, {"upgrades": True}]
)
def test_a_disaster_combines_with_other_features(features, seed):
    report = simulate(SimulationOptions(seed=seed, seconds=2.0, disaster=True, **features))
    assert report.checked["replicas_compared"] >= 6


@pytest.mark.heavy
def test_a_survivor_learns_of_its_removal_from_a_host_that_it_knows_only_as_staging():
    cluster = Cluster(spares=1, learners=(1,))
    cluster.settle()
    world, (learner,) = cluster.world, cluster.learners()
    removed = cluster.followers()[0]
    lost = [host for host in cluster.members() if host != removed]
    cluster.crash(4)
    cluster.request_members(add=4, remove=removed)
    cluster.run(seconds=0.2)
    assert cluster.host(removed).voters[1].raft.membership.staging
    cluster.crash(removed)
    cluster.restart(4)
    cluster.run_until(lambda: removed not in cluster.members())
    cluster.write(b"key", b"value")
    cluster.run(seconds=0.2)

    # Host 4 restarts last, so that the learner attaches to the removed replica.
    cluster.crash(*lost, 4)
    cluster.restart(removed)
    cluster.run(seconds=3)
    cluster.restart(4)
    world.invariants = Aftermath(world)
    endpoints = [cluster.process(node).endpoint for node in (removed, 4, learner)]
    SimAdmin(world, endpoints).run(recover(endpoints, lost, WALL_US))

    cluster.run_until(lambda: bool(cluster.host(learner).replicas[1].machine.lineage))
    cluster.run_until(lambda: cluster.holders() == [4])
    assert cluster.host(learner).replicas[1].machine.get(world.shard_map.routing_key(b"key")).value == b"value"


def test_a_watch_must_not_fail_as_compacted_while_a_voter_has_its_changes():
    world = World(SimulationOptions(seed=0, hosts=1, shards=1, learners=(), watchers=1, config=HostConfig()))
    world.start_process(1)
    clients = RecoveryClients(world)
    clients.start([b"key"])
    world.run(2)
    watcher = next(iter(clients.clients[1].core.watches.watchers))
    assert watcher.backlog
    with pytest.raises(SimulationFailure, match="host 1 has the changes"):
        watcher.fail(Compacted("no replica has the changes"))
