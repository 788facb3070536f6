"""Flags of the simulator work together, or are refused before the run starts."""

import pytest

from shardraft.cli import main
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (["--addresses", "--disaster"], "cannot be combined"),
        (["--seconds=inf"], "finite"),
        (["--seconds=nan"], "--seconds"),
        (["--kinds=reuse address"], "reuse address"),
    ],
)
@pytest.mark.heavy
def test_an_impossible_combination_is_refused_before_any_event(flags, problem, capsys):
    assert main.run(["sim", "--trace", *flags]) == 2
    output = capsys.readouterr()
    assert problem in output.err
    assert not output.out


@pytest.mark.seeds
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_an_open_client_follows_late_learners_reused_addresses_and_a_moved_cluster(seed):
    options = SimulationOptions(
        seed=seed, seconds=4.0, spares=1, planner=True, addresses=True, kinds=("reuse address",)
    )
    assert {"reuse address", "late learner", "cluster moved"} <= set(simulate(options).faults_by_kind)


@pytest.mark.seeds
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_upgrades_finish_with_a_lost_host_and_a_spare_that_never_joins(seed):
    options = SimulationOptions(seed=seed, seconds=4.0, spares=1, planner=True, upgrades=True, kinds=("lose host",))
    assert "lose host" in simulate(options).faults_by_kind


@pytest.mark.heavy
def test_watchers_run_without_faults():
    assert simulate(SimulationOptions(seed=0, seconds=0.6, learners=(), watchers=2, only_faults=())).faults == 0


@pytest.mark.seeds
@pytest.mark.parametrize(
    "flags", ["--seed=3 --upgrades", "--seed=1 --hosts=1 --spares=2", "--seed=1 --spares=1 --planner --addresses"]
)
def test_faults_of_the_read_tree_combine_with_other_flags(flags):
    assert main.run(["sim", "--shards=1", "--seconds=10", "--kinds=kill parent,cut off parent", *flags.split()]) == 0


@pytest.mark.seeds
def test_leader_placement_is_checked_after_a_late_transfer_to_the_preferred_replica():
    assert "lose host" in simulate(SimulationOptions(seed=30, planner=True, upgrades=True)).faults_by_kind
