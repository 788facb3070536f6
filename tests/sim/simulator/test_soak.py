"""The soak varies its worlds, saves its failures, and limits the share of slow recoveries."""

from __future__ import annotations

import shlex
from pathlib import Path

import attrs
import pytest

from shardraft.cli.main import group
from shardraft.cli.sim import sim_command
from shardraft.sim.options import SimulationOptions, feature_flags
from shardraft.sim.run import Simulation
from tests.sim.soak import Outcome, Soak, run, world_of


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
def test_the_replay_command_of_any_world_gives_the_same_options() -> None:
    for world in map(world_of, range(40)):
        # click caches the help option of a command, so without the settings later tests would find no -h.
        parsed = sim_command.make_context("sim", shlex.split(world.replay)[2:], **group.context_settings).params
        fields = parsed.keys() & attrs.fields_dict(SimulationOptions).keys()
        assert SimulationOptions(**{name: parsed[name] for name in fields}) == world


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
    (path,) = tmp_path.iterdir()
    assert path.read_text().splitlines() == ["two leaders in term 3", world_of(2).replay]


@pytest.mark.parametrize(("seeds", "is_too_slow"), [(99, True), (100, False)])
def test_a_soak_allows_one_slow_recovery_in_a_hundred_seeds(tmp_path, seeds, is_too_slow):
    options, lines = SimulationOptions(seed=1), []
    soak = Soak(tmp_path, lines.append)
    for number in range(seeds):
        soak.record(Outcome(options, False, 1.0, slow_recoveries=() if number else ("watchers",)))
    assert (soak.failed, soak.is_too_slow) == (0, is_too_slow)
    assert lines == [f"slow recovery of watchers\n  {options.replay}"]


@pytest.mark.heavy
def test_every_world_of_a_soak_can_be_constructed() -> None:
    for seed in range(40):
        assert Simulation(world_of(seed)).world.processes
