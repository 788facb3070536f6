"""Simulated hosts and learners are upgraded one by one during faults, and some are downgraded again.

A process must never receive a message from a host that uses a feature level which the process does not support. No data
of a feature level may be stored in a directory that an older version could open. After healing, every process must have
reached the new level.
"""

from __future__ import annotations

from collections import Counter

import pytest

from shardraft.levels import FEATURE_LEVEL, LEVEL_MIN
from shardraft.sim.faults.upgrades import (
    DOWNGRADED,
    RAISED_IN_TRANSACTION,
    RAISED_TO_FEATURE_LEVEL,
    UPGRADED,
    VERSION_REFUSED,
)
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate
from shardraft.sim.world import World

SEEDS = 8


@pytest.mark.seeds
def test_the_feature_level_rises_safely_under_faults() -> None:
    seen: set[str] = set()
    for seed in range(SEEDS):
        report = simulate(SimulationOptions(seed=seed, spares=2 * (seed % 2), seconds=8.0, upgrades=True))
        assert report.acknowledged > 0
        seen |= set(report.faults_by_kind)
    assert {UPGRADED, DOWNGRADED, VERSION_REFUSED, RAISED_TO_FEATURE_LEVEL} <= seen


@pytest.mark.seeds
def test_a_release_is_upgraded_under_transactions_locks_and_watches() -> None:
    load = {"transactions": True, "locks": True, "watchers": 1, "late_learners": 1, "kinds": ("worsen network",)}
    counts = Counter()
    for seed in range(4):
        report = simulate(SimulationOptions(seed=seed, seconds=7.0, upgrades=True, **load))
        counts.update(report.faults_by_kind | report.checked)
        assert report.faults_by_kind[UPGRADED] >= report.hosts + report.learners
    for name in ("new_replicas", "cross_shard_commits", "locks_taken", "changes_watched"):
        assert counts[name], name
    assert counts[RAISED_IN_TRANSACTION]


@pytest.mark.parametrize(("upgrades", "level"), [(False, FEATURE_LEVEL), (True, LEVEL_MIN)])
def test_only_a_world_with_upgrades_starts_at_the_lowest_level(upgrades, level) -> None:
    world = World(SimulationOptions(seed=1, upgrades=upgrades))
    world.start()
    assert {process.host.levels.in_use for process in world.processes.values()} == {level}


@pytest.mark.heavy
def test_no_upgrade_faults_are_injected_without_the_upgrades_option() -> None:
    report = simulate(SimulationOptions(seed=1, seconds=2.0))
    assert not {UPGRADED, DOWNGRADED, VERSION_REFUSED} & set(report.faults_by_kind)
