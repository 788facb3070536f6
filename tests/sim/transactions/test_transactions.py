"""Transactions across shards in simulated worlds."""

from collections import Counter

import pytest

from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation, simulate
from tests.sim.transactions.transaction_scenarios import SCENARIOS, UNSTAGED


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.replaces_code] * name.endswith(UNSTAGED)) for name in SCENARIOS]
)
@pytest.mark.sweep
def test_scenario(name):
    SCENARIOS[name](0)


@pytest.mark.heavy
def test_the_workload_runs_every_kind_of_operation():
    checked = Counter()
    for seed in (1, 2):  # One world has only about five guarded batches, and may have none.
        options = SimulationOptions(seed=seed, shards=3, learners=(1,), seconds=3.0, transactions=True, only_faults=())
        checked.update(simulate(options).checked)
    writes = {"atomic_batches", "guarded_batches", "updates", "plain_writes", "adds", "conflicts"}
    reads = {"read_only_transactions", "large_reads", "gets_at_voters", "gets_at_learners", "scans", "backups"}
    reads |= {"whole_gets", "whole_scans", "whole_counts", "whole_exports", "third_rounds"}
    reads |= {f"cut_{kind}" for kind in ("gets", "scans", "lists", "counts", "exports", "exact_scans", "plain_scans")}
    reads |= {"cut_paused_scans", "cut_reads_without_voters"}
    assert writes | reads <= {name for name, count in checked.items() if count}
    assert checked["cross_shard_commits"] > 40
    assert checked["operations_serialized"] > 40


@pytest.mark.seeds
@pytest.mark.parametrize(("shards", "transactions"), [(3, True), (2, False), (3, False), (5, False)])
def test_the_watchers_of_the_workload_check_transactions(shards, transactions):
    options = SimulationOptions(
        seed=1, shards=shards, seconds=3.0, transactions=transactions, watchers=4, only_faults=()
    )
    assert simulate(options).checked["transactions_watched"] > 0


@pytest.mark.seeds
@pytest.mark.parametrize(
    "flags",
    [
        {},
        {"kinds": ("delay steps", "block steps", "interrupt commits", "crash coordinators")},
        {"disaster": True},
        {"locks": True, "watchers": 1, "planner": True, "spares": 1, "upgrades": True},
    ],
    ids=["all faults", "faults of steps", "disaster", "combined"],
)
def test_no_anomaly_among_faults(flags):
    options = SimulationOptions(seed=1, shards=3, learners=(1,), seconds=6.0, transactions=True, **flags)
    assert simulate(options).checked["cross_shard_commits"] > 0


@pytest.mark.seeds
@pytest.mark.parametrize(
    "flags",
    [{}, {"splits": True}, {"upgrades": True}, {"disaster": True}],
    ids=["alone", "splits", "upgrades", "disaster"],
)
def test_new_leaders_inherit_records_in_every_state(flags):
    states = {"unprepared", "refused", "prepared", "applied_before_commit", "committed", "applied"}
    world = {"shards": 3, "learners": (), "seconds": 10.0, "kinds": ("crash coordinators",)}
    inherited = Counter()
    for seed in range(40):
        simulation = Simulation(SimulationOptions(seed=seed, transactions=True, **world, **flags))
        has_replayed_archive = simulation.run().checked["restore_points"] > 0
        has_split = len(simulation.world.shard_map.shards) > world["shards"]
        if has_replayed_archive and has_split == ("splits" in flags):
            inherited += simulation.world.invariants.inherited_records
        if set(inherited) == states:
            break
    assert set(inherited) == states
