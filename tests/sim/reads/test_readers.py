"""Ages, age bounds and causal tokens are correct under faults, when checked against the simulation's world time."""

from __future__ import annotations

from collections import Counter

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

KINDS = ("pause", "worsen network", "slow link", "crash leader", "isolate", "crash learner", "cut learner")


@pytest.mark.seeds
def test_readers_that_switch_between_replicas_get_correct_ages_and_causality() -> None:
    checked: Counter[str] = Counter()
    for seed in range(12):
        options = SimulationOptions(
            seed=seed, readers=2, learners=(2, 1, 1), seconds=5.0, kinds=KINDS, upgrades=seed % 4 == 2
        )
        checked.update(simulate(options).checked)
    for name in ("ages", "bounds", "linearizable_at_learners", "causal_reads", "typed_refusals"):
        assert checked[name] > 0, name
    assert min(checked["forward_scans"], checked["reverse_scans"], checked["key_counts"]) > 0
