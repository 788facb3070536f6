"""Simulated hosts and learners are upgraded one by one while everything else breaks, and some go back.

A program never hears from a host that uses a level which it does not know, and nothing of a level lies in a directory
that an older program could start from. When all is healed, the level has risen everywhere.
"""

from __future__ import annotations

import pytest

from shardraft.sim.faults.upgrades import FENCED, TAKEN_BACK, UPGRADED
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

SEEDS = 8


@pytest.mark.seeds
def test_a_feature_level_rises_among_faults_and_harms_nobody() -> None:
    seen: set[str] = set()
    for seed in range(SEEDS):
        report = simulate(SimulationOptions(seed=seed, spares=2 * (seed % 2), seconds=8.0, upgrades=True))
        assert report.acknowledged > 0
        seen |= set(report.faults_by_kind)
    assert {UPGRADED, TAKEN_BACK, FENCED} <= seen


def test_worlds_of_one_program_are_as_they_were() -> None:
    """Only a world that asks for upgrades draws any."""
    report = simulate(SimulationOptions(seed=1, seconds=2.0))
    assert not {UPGRADED, TAKEN_BACK, FENCED} & set(report.faults_by_kind)
