"""Ages, bounds and tokens hold under faults, as judged by an observer who knows the true time."""

from __future__ import annotations

from collections import Counter

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

KINDS = ("pause", "worsen network", "slow link", "crash leader", "isolate", "crash learner", "cut learner")


def test_readers_that_hop_between_replicas_are_told_the_truth() -> None:
    checked: Counter[str] = Counter()
    for seed in range(3):
        options = SimulationOptions(
            seed=seed, readers=2, learners=(2, 1, 1), seconds=5.0, kinds=KINDS, upgrades=seed == 2
        )
        checked.update(simulate(options).checked)
    for name in ("ages", "bounds", "linearizable_at_learners", "causal_reads", "typed_refusals"):
        assert checked[name] > 0, name
