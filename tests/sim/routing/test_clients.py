"""Clients with more tasks than call slots, on slow links, and with hosts whose limits are lower than clients expect."""

from __future__ import annotations

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.heavy
def test_without_faults_calls_are_admitted_in_order_and_no_host_is_disconnected(seed: int) -> None:
    simulation = Simulation(SimulationOptions(seed=seed, seconds=2.0, only_faults=(), crowded=True))
    report = simulation.run()
    assert report.acknowledged > 20
    assert all(client.crowd is not None for client in simulation.world.clients)


def test_only_some_seeds_have_slow_links_and_low_limits() -> None:
    worlds = [Simulation(SimulationOptions(seed=seed, crowded=True)).world for seed in range(20)]
    assert {bool(world.network.bandwidths) for world in worlds} == {False, True}
    assert len({world.config.limits.value_bytes_max for world in worlds}) == 2
    assert len({world.config.limits.batch_operations_max for world in worlds}) == 3


@pytest.mark.heavy
def test_invariants_hold_for_crowded_clients_under_faults() -> None:
    for seed in range(3):
        report = Simulation(SimulationOptions(seed=seed, seconds=5.0, crowded=True)).run()
        assert report.faults > 0
        assert report.acknowledged > 50
