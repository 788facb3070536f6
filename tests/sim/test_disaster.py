"""A majority is lost permanently after other faults, and survivors crash during the recovery."""

from __future__ import annotations

import pytest

from shardraft.config import HostConfig
from shardraft.errors import Compacted
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.workloads.recovery_clients import RecoveryClients
from shardraft.sim.world import World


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
