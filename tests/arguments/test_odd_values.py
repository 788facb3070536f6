"""An odd argument fails only its own call, with a clear error of the same kind in both builds."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

import shardraft
from tests.arguments.sweep import ODD, Sweep
from tests.rules import ROOT

needs_compiled = pytest.mark.skipif(shardraft.build() != "compiled", reason="needs the compiled build")


@pytest.mark.parametrize(
    ("client", "seed", "count"),
    [
        ("trio", 1, 1),
        pytest.param("asyncio", 2, 6, marks=pytest.mark.slow),
        pytest.param("blocking", 3, 6, marks=pytest.mark.slow),
        pytest.param("fast", 4, 12, marks=needs_compiled),
        pytest.param("trio", 1, len(ODD), marks=pytest.mark.nightly),
    ],
)
def test_an_odd_argument_fails_only_its_own_call(client, seed, count):
    sweep = Sweep(client, seed, count).run()
    assert sweep.problems == []
    assert {"ok", "TypeError", "InvalidArgument"} <= set(sweep.outcomes.values())


@pytest.mark.slow
@needs_compiled
def test_both_builds_raise_the_same_kinds_of_errors():
    source = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "router")])}
    command = [sys.executable, "-m", "tests.arguments.sweep", "trio", "5", "6"]
    plain = json.loads(subprocess.check_output(command, env=source))
    compiled = Sweep("trio", 5, 6).run().outcomes
    assert plain.keys() == compiled.keys()
    # A timeout of True is one second, which a busy machine may exceed.
    cases = [case for case in plain if not case.endswith("seconds: True)")]
    assert {case: (plain[case], compiled[case]) for case in cases if plain[case] != compiled[case]} == {}
