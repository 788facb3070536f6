"""Many seeds of fourteen simulated seconds each: all invariants must hold during faults and after healing."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shardraft.sim.faults.schedule import Faults, name_of
from shardraft.sim.options import MODES, SimulationOptions
from shardraft.sim.report import Report
from shardraft.sim.run import RECOVERY_ELECTION_TIMEOUTS_MAX, simulate
from shardraft.sim.world import World
from tests.sim.effects import FAULT_EFFECTS

SEEDS = 160
"""Enough to meet every kind of fault and to complete every check, which the last test asserts."""
SEEDS_PER_TEST = 5
USUAL_WRITES_MIN = 100
ELECTION_TIMEOUT_MS = 1_000
AROUND_SNAPSHOTS = ("crash in copy", "wipe disk", "isolate", "crash learner")
"""With only these kinds of faults, crashes often occur in the middle of a snapshot transfer."""
SNAPSHOT_SEEDS = range(6, 20)
TEARING = ("tear batch",)
"""Few crashes really tear a batch: about one run in six has one, even with only this kind of fault."""

REQUIRED_CHECKS = ("elections", "entries_matched", "commits", "applied", "hard_states", "operations_linearized")
TREE_CHECKS = ("healed_learners", "kept_parents", "new_replicas")
"""These need faults of the read tree or late learners, so ``test_healing_tree`` and ``test_upgrades`` require them."""


def must_have_been_tested(report: Report) -> None:
    """Assert that a run had faults, writes, reads and checks, since it proves nothing otherwise, and recovered
    in time.
    """
    assert report.faults > 0
    # A few seeds leave the shards without a majority for most of the run, so only the mean must reach the usual count.
    assert report.acknowledged > USUAL_WRITES_MIN // 2
    assert report.reads > 10
    for name in REQUIRED_CHECKS:
        assert report.checked[name] > 0, f"seed {report.seed} checked no {name}"
    assert report.recovery_ms <= RECOVERY_ELECTION_TIMEOUTS_MAX * ELECTION_TIMEOUT_MS


@pytest.fixture
def kinds_seen(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> Path:
    """The directory in which the tests of this run record the faults that occurred, shared by all pytest workers."""
    base = tmp_path_factory.getbasetemp()
    directory = (base if worker_id == "master" else base.parent) / "kinds_of_faults"
    directory.mkdir(exist_ok=True)
    return directory


def every_kind() -> set[str]:
    """Return what the seeds must cover together: every kind of fault, and every event that depends on a fault's
    timing.
    """
    world = World(SimulationOptions(seed=0))
    faults = {name_of(fault) for fault in Faults(world).kinds()} | {f"episode of {mode}" for mode in MODES}
    return faults | set(FAULT_EFFECTS) | {"loss", "doubling", "late frames"}


def kinds_in(report: Report) -> set[str]:
    frames = {"loss": report.frames_lost, "doubling": report.frames_doubled, "late frames": report.frames_late}
    return set(report.faults_by_kind) | {name for name, count in (frames | report.checked).items() if count}


@pytest.mark.seeds
@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_invariants_hold_and_the_seeds_together_cover_every_kind_of_fault(first: int, kinds_seen: Path) -> None:
    kinds: set[str] = set()
    acknowledged = 0
    for seed in range(first, first + SEEDS_PER_TEST):
        report = simulate(SimulationOptions(seed=seed, seconds=14.0))
        must_have_been_tested(report)
        kinds |= kinds_in(report)
        acknowledged += report.acknowledged
    assert acknowledged > USUAL_WRITES_MIN * SEEDS_PER_TEST
    if (seed := first // SEEDS_PER_TEST) in SNAPSHOT_SEEDS:
        kinds |= kinds_in(simulate(SimulationOptions(seed=seed, seconds=14.0, kinds=AROUND_SNAPSHOTS)))
    kinds |= kinds_in(simulate(SimulationOptions(seed=seed, seconds=14.0, kinds=TEARING)))
    unfinished = kinds_seen / f"{first}.unfinished"
    unfinished.write_text(json.dumps(sorted(kinds)))
    unfinished.rename(kinds_seen / f"from-{first}.json")
    # The test that finishes last sees the files of all the other tests, and checks that no kind is missing.
    written = [json.loads(path.read_text()) for path in sorted(kinds_seen.glob("from-*.json"))]
    if len(written) == SEEDS // SEEDS_PER_TEST:
        missing = every_kind().difference(*written)
        assert not missing, "no seed met these faults"
        assert not set(report.checked).difference(TREE_CHECKS, *written), "no seed completed these checks"


@pytest.mark.heavy
def test_invariants_hold_with_five_voters() -> None:
    for seed in range(3):
        must_have_been_tested(simulate(SimulationOptions(seed=seed, hosts=5, shards=3, learners=(2, 2), seconds=10.0)))


@pytest.mark.heavy
def test_invariants_hold_with_a_single_voter() -> None:
    for seed in range(3):
        assert simulate(SimulationOptions(seed=seed, hosts=1, shards=1, learners=(1,), seconds=10.0)).acknowledged > 0
