"""Every simulation that is saved as a regression passes, and the soak run generates and saves simulations correctly."""

from __future__ import annotations

import shlex
from pathlib import Path

import attrs
import pytest

from shardraft.cli.main import group
from shardraft.cli.sim import sim_command
from shardraft.sim.options import SimulationOptions, feature_flags
from shardraft.sim.run import Simulation, simulate
from tests.sim.regression_files import DIRECTORY, load, save
from tests.sim.soak import Outcome, Soak, run, world_of


@pytest.mark.nightly
@pytest.mark.seeds
@pytest.mark.parametrize("path", sorted(DIRECTORY.glob("*.json")), ids=lambda path: path.stem)
def test_a_world_that_failed_once_passes(path: Path) -> None:
    simulate(load(path))


@pytest.mark.parametrize("only", [None, (), (3, 17)])
def test_saved_options_are_loaded_unchanged(tmp_path: Path, only: tuple[int, ...] | None) -> None:
    options = SimulationOptions(
        seed=9,
        hosts=5,
        spares=2,
        shards=3,
        learners=(2, 1),
        seconds=7.0,
        upgrades=True,
        only_faults=only,
        kinds=("flap",),
        crowded=True,
    )
    assert load(save(options, "two leaders\nand more", tmp_path)) == options


@pytest.mark.heavy
def test_a_soak_varies_its_options_and_a_seed_always_gives_the_same_options() -> None:
    worlds = [world_of(seed) for seed in range(60)]
    assert worlds == [world_of(seed) for seed in range(60)]
    assert {world.hosts for world in worlds} == {1, 3, 5}
    assert len({world.shards for world in worlds}) > 2
    assert len({world.learners for world in worlds}) > 2
    assert {bool(world.spares) and bool(world.kinds) for world in worlds} == {False, True}
    for flag in feature_flags():
        assert {bool(getattr(world, flag)) for world in worlds} == {False, True}, flag
    assert any(world.planner and world.upgrades for world in worlds)


@pytest.mark.heavy
def test_the_replay_command_and_the_file_of_any_world_give_the_same_options(tmp_path: Path) -> None:
    for world in map(world_of, range(40)):
        # click caches the help option of a command, so without the settings later tests would find no -h.
        parsed = sim_command.make_context("sim", shlex.split(world.replay)[2:], **group.context_settings).params
        fields = parsed.keys() & attrs.fields_dict(SimulationOptions).keys()
        assert SimulationOptions(**{name: parsed[name] for name in fields}) == world
        assert load(save(world, "a reason", tmp_path)) == world


@pytest.mark.heavy
@pytest.mark.parametrize("is_small", [False, True])
def test_modes_meet_named_kinds_of_faults(is_small):
    named = [world for seed in range(60) if (world := world_of(seed, is_small)).kinds]
    assert 0.25 < sum(bool(world.chosen_modes) for world in named) / len(named) < 0.75


def test_small_worlds_get_half_of_the_cpu_time(tmp_path):
    soak = Soak(tmp_path, print)
    for _ in range(110):
        soak.record(Outcome(SimulationOptions(seed=1), soak.needs_small_world, 1 if soak.needs_small_world else 10))
    assert soak.summary().endswith("100 small worlds took 100 of 200 CPU seconds")


@pytest.mark.heavy
def test_a_simulation_that_exceeds_its_cpu_time_fails_and_is_not_shrunk():
    outcome = run(SimulationOptions(seed=1, seconds=1e6), False, cpu_seconds_max=0.2)
    assert (outcome.reason, outcome.can_shrink) == ("the simulation did not end within 0.2 s of CPU time", False)


def test_a_soak_counts_and_saves_failures(tmp_path: Path) -> None:
    soak = Soak(tmp_path, print)
    soak.record(Outcome(world_of(1), False, 1.0))
    soak.record(Outcome(world_of(2), False, 1.0, "two leaders in term 3"))
    assert (soak.done, soak.failed) == (2, 1)
    (path,) = tmp_path.glob("*.json")
    assert load(path) == world_of(2)


@pytest.mark.heavy
def test_every_world_of_a_soak_can_be_constructed() -> None:
    for seed in range(40):
        assert Simulation(world_of(seed)).world.processes
