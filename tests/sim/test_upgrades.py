"""Simulated hosts and learners are upgraded one by one during faults, and some are downgraded again.

A process must never receive a message from a host that uses a feature level which the process does not support. No data
of a feature level may be stored in a directory that an older version could open. After healing, every process must have
reached the new level.
"""

from __future__ import annotations

import pytest

from shardraft.sim.faults.upgrades import DOWNGRADED, UPGRADED, VERSION_REFUSED
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

SEEDS = 8


@pytest.mark.seeds
def test_the_feature_level_rises_safely_under_faults() -> None:
    seen: set[str] = set()
    for seed in range(SEEDS):
        report = simulate(SimulationOptions(seed=seed, spares=2 * (seed % 2), seconds=8.0, upgrades=True))
        assert report.acknowledged > 0
        seen |= set(report.faults_by_kind)
    assert {UPGRADED, DOWNGRADED, VERSION_REFUSED} <= seen


def test_no_upgrade_faults_are_injected_without_the_upgrades_option() -> None:
    report = simulate(SimulationOptions(seed=1, seconds=2.0))
    assert not {UPGRADED, DOWNGRADED, VERSION_REFUSED} & set(report.faults_by_kind)
