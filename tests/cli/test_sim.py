"""``shardraft sim``: a seed determines the run, and a violation is printed with the command that reproduces it."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

import attrs
import pytest

from shardraft.cli import main
from shardraft.sim.failure import SimulationFailure
from shardraft.sim.run import Shrunk
from tests.dev_cluster import SHARDRAFT
from tests.sim.effects import FAULT_EFFECTS

Captured = pytest.CaptureFixture[str]
SHORT = ("sim", "--seed", "7", "--hosts", "3", "--seconds", "2")


def trace_hash(hash_seed: str) -> str:
    ran = subprocess.run(
        [*SHARDRAFT, *SHORT, "--json"],
        env=os.environ | {"PYTHONHASHSEED": hash_seed},
        capture_output=True,
        timeout=120,
        check=True,
    )
    found: str = json.loads(ran.stdout)["trace_hash"]
    return found


@pytest.mark.slow
def test_the_trace_does_not_depend_on_pythonhashseed() -> None:
    assert trace_hash("1") == trace_hash("2")


@pytest.mark.slow
def test_a_run_prints_its_trace_hash_and_what_it_checked(capsys: Captured) -> None:
    assert main.run(SHORT) == 0
    said = capsys.readouterr().out
    assert "trace hash " in said
    assert "checked: elections " in said
    assert "operations_linearized " in said


@pytest.mark.slow
def test_several_seeds_are_one_line_each(capsys: Captured) -> None:
    assert main.run(["sim", "--seed", "3", "--seeds", "2", "--seconds", "1"]) == 0
    captured = capsys.readouterr()
    assert [line.split(":")[0] for line in captured.out.splitlines()] == ["seed 3", "seed 4"]
    assert "2 of 2 seeds passed" in captured.err


def test_a_trace_has_a_line_for_every_event(capsys: Captured) -> None:
    assert main.run(["sim", "--seed", "1", "--seconds", "0.5", "--trace"]) == 0
    assert len(capsys.readouterr().out.splitlines()) > 100


def test_a_violation_gives_exit_code_1_and_a_replay_command(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    def broken(options: Any, *_arguments: object) -> None:
        raise SimulationFailure("two leaders in term 3", time_us=1_500_000, replay=options.replay)

    monkeypatch.setattr("shardraft.sim.run.simulate", broken)
    assert main.run(["sim", "--seed", "9", "--shards", "4", "--learners", "0"]) == 1
    said = capsys.readouterr().err
    assert "error: at 1.500000 s: two leaders in term 3" in said
    assert "replay with: shardraft sim --seed 9 --hosts 3 --seconds 20 --shards 4 --learners 0" in said


def test_a_violation_can_be_shrunk(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    failure = SimulationFailure("two leaders in term 3", time_us=1_500_000, replay="shardraft sim --only-faults 3")

    def shrunk(options: Any, *_arguments: object) -> Shrunk:
        return Shrunk(attrs.evolve(options, only_faults=(3,)), failure, faults_drawn=9, runs=12)

    monkeypatch.setattr("shardraft.sim.run.shrink", shrunk)
    assert main.run(["sim", "--seed", "9", "--shrink"]) == 1
    said = capsys.readouterr().err
    assert "9 faults shrunk to 1 in 12 runs" in said
    assert "replay with: shardraft sim --only-faults 3" in said


@pytest.mark.slow
def test_only_faults_limits_the_injected_faults(capsys: Captured) -> None:
    assert main.run(["sim", "--seed", "3", "--seconds", "2", "--only-faults", "none", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["faults"] == 0
    assert main.run(["sim", "--seed", "3", "--seconds", "2", "--only-faults", "2,1", "--modes", "none", "--json"]) == 0
    assert 0 < json.loads(capsys.readouterr().out)["faults"] <= 2


@pytest.mark.parametrize("text", ["", "3,x", "0", "-1", "3,,4"])
def test_only_faults_rejects_anything_but_fault_numbers(text: str, capsys: Captured) -> None:
    assert main.run(["sim", "--only-faults", text]) == 2
    assert "is neither" in capsys.readouterr().err


@pytest.mark.slow
def test_kinds_limits_the_kinds_of_faults(capsys: Captured) -> None:
    assert main.run(["sim", "--seed", "3", "--seconds", "10", "--kinds", "crash leader, flap", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["faults"] > 0
    assert set(report["faults_by_kind"]) - set(FAULT_EFFECTS) == {"crash leader", "flap"}


def test_the_replay_command_includes_kinds_and_spares(monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    def broken(options: Any, *_arguments: object) -> None:
        raise SimulationFailure("two leaders in term 3", time_us=1_500_000, replay=options.replay)

    monkeypatch.setattr("shardraft.sim.run.simulate", broken)
    assert main.run(["sim", "--seed", "9", "--spares", "2", "--kinds", "crash leader,flap"]) == 1
    command = 'shardraft sim --seed 9 --hosts 3 --seconds 20 --spares 2 --kinds "crash leader,flap"'
    assert f"replay with: {command}" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["", "crash leader,", "crash leaders", "add member"])
def test_an_unavailable_fault_kind_is_refused_with_the_available_kinds(text: str, capsys: Captured) -> None:
    assert main.run(["sim", "--kinds", text]) == 2
    said = capsys.readouterr().err
    assert 'this world has no faults of the kind "' in said
    assert "crash leader, " in said
    assert "add member, " not in said
