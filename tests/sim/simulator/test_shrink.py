"""A failing seed is shrunk to the faults that the failure needs. Omitting faults does not change the remaining ones."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import pytest

from shardraft.sim import run as shrinking
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import Simulation, shrink, simulate

OPTIONS = SimulationOptions(seed=8, seconds=6.0, learners=(1,))

Plant = Callable[..., None]


@pytest.fixture
def plant(monkeypatch: pytest.MonkeyPatch) -> Plant:
    """Return a function that plants a bug: a simulation fails whenever all the given faults were injected."""

    def planted(*needed: int) -> None:
        judge = Simulation._check_final_state

        def broken(simulation: Simulation) -> int:
            only = simulation.options.only_faults
            if all(number <= simulation.faults.faults_drawn and (only is None or number in only) for number in needed):
                raise simulation.world.failure("a planted promise")
            return judge(simulation)

        monkeypatch.setattr(Simulation, "_check_final_state", broken)

    return planted


@pytest.mark.nightly
@pytest.mark.replaces_code
@pytest.mark.heavy
def test_shrinking_leaves_only_the_faults_that_the_failure_needs(plant: Plant) -> None:
    plant(2, 4)
    heard: list[tuple[int, int]] = []
    shrunk = shrink(OPTIONS, lambda runs, left: heard.append((runs, left)))
    assert shrunk is not None
    assert shrunk.options.only_faults == (2, 4)
    assert shrunk.failure.reason == "a planted promise"
    assert "--only-faults 2,4" in shrunk.failure.replay
    assert shrunk.faults_drawn >= 4
    assert heard[-1] == (shrunk.runs, 2)


@pytest.mark.replaces_code
@pytest.mark.heavy
def test_a_failure_that_needs_no_fault_is_shrunk_to_no_faults(plant: Plant) -> None:
    plant()
    shrunk = shrink(OPTIONS)
    assert shrunk is not None
    assert shrunk.options.only_faults == ()
    assert shrunk.options.replay.endswith(" --only-faults none")


@pytest.mark.replaces_code
@pytest.mark.parametrize(("needs_duration", "seconds"), [(False, 1.0), (True, OPTIONS.seconds)])
def test_a_run_is_shortened_only_if_it_still_fails(monkeypatch, needs_duration, seconds):
    def run(simulation):
        simulation.world.run_until(1000)
        if not needs_duration or simulation.options.seconds == OPTIONS.seconds:
            raise simulation.world.failure("a planted promise")

    monkeypatch.setattr(Simulation, "run", run)
    assert shrink(OPTIONS).options.seconds == seconds


@pytest.mark.heavy
def test_a_passing_seed_is_not_shrunk() -> None:
    assert shrink(attrs.evolve(OPTIONS, seconds=2.0)) is None


@pytest.mark.replaces_code
@pytest.mark.heavy
def test_shrinking_stops_at_the_limit_on_runs(plant: Plant, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shrinking, "RUNS_MAX", 3)
    plant(2, 4)
    shrunk = shrink(OPTIONS)
    assert shrunk is not None
    assert shrunk.runs == 3
    assert {2, 4} <= set(shrunk.options.only_faults or ())


@pytest.mark.heavy
def test_selecting_all_faults_by_number_gives_the_same_trace() -> None:
    options = attrs.evolve(OPTIONS, seconds=3.0)
    assert simulate(attrs.evolve(options, only_faults=tuple(range(1, 200)))).trace_hash == simulate(options).trace_hash


@pytest.mark.heavy
def test_a_fault_is_unchanged_when_other_faults_are_omitted() -> None:
    def told(only: tuple[int, ...] | None) -> list[str]:
        lines: list[str] = []
        simulate(attrs.evolve(OPTIONS, only_faults=only), listener=lines.append)
        return [line for line in lines if " fault " in line]

    everything = told(None)
    assert len(everything) > 2
    assert told((1, 3)) == [everything[0], everything[2]]


@pytest.mark.heavy
def test_a_trace_listener_does_not_change_the_simulation() -> None:
    options = attrs.evolve(OPTIONS, seconds=2.0)
    lines: list[str] = []
    assert simulate(options, listener=lines.append).trace_hash == simulate(options).trace_hash
    assert any("RequestVote " in line and ">" in line for line in lines), "who sent what to whom"
    assert any("commit_index 0 -> 1" in line for line in lines), "what changed"
