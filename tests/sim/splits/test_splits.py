"""Splits in the simulator: rare orders of events, and seeds with all faults."""

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from tests.sim.splits.split_scenarios import SCENARIOS


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.sweep
def test_scenario(name):
    SCENARIOS[name](1)


@pytest.mark.seeds
@pytest.mark.parametrize("seed", range(12))
def test_splits_among_all_faults(seed):
    options = SimulationOptions(seed=seed, splits=True, spares=2 * (seed % 2), upgrades=seed % 6 == 5, seconds=15)
    report = simulate(options)
    assert report.acknowledged
    assert options.upgrades or report.faults_by_kind["shard split"]
