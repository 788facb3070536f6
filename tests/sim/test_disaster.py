"""A majority is lost permanently after other faults, and survivors crash during the recovery."""

from __future__ import annotations

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate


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
