"""Runs in a tree of its own, patched or not: simulates seeds in order and says which is the first to fail.

``finder`` starts it as a program, with that tree on PYTHONPATH. It imports nothing but the simulator.
It prints one line of JSON: the seed that failed as expected and why, how many passed, and the first
failure of another kind, if there was one.
"""

from __future__ import annotations

import json
import multiprocessing
import runpy
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from shardraft.sim.failure import SimulationFailure
from shardraft.sim.options import SimulationOptions
from shardraft.sim.run import simulate

SCENARIO_FILES = sorted((Path(__file__).parents[1] / "sim").glob("*_scenarios.py"))


def run(scenario: str, world: dict[str, Any]) -> str | None:
    """Why that world failed, or None."""
    try:
        if scenario:
            files = [runpy.run_path(str(path))["SCENARIOS"] for path in SCENARIO_FILES]
            next(scenarios for scenarios in files if scenario in scenarios)[scenario](world["seed"])
            return None
        kinds = world["kinds"] and tuple(world["kinds"])
        simulate(SimulationOptions(**{**world, "learners": tuple(world["learners"]), "kinds": kinds}))
    except SimulationFailure as failure:
        return failure.reason
    return None


def results(order: dict[str, Any]) -> Iterator[str | None]:
    """The result of each seed, in order."""
    worlds = [{**order["world"], "seed": seed} for seed in order["seeds"]]
    if order["processes"] == 1:
        yield from map(partial(run, order["scenario"]), worlds)
        return
    with multiprocessing.Pool(order["processes"]) as pool:
        yield from pool.imap(partial(run, order["scenario"]), worlds)


def search(order: dict[str, Any]) -> dict[str, Any]:
    """What came of the order."""
    told: dict[str, Any] = {"seed": None, "reason": None, "passed": 0, "other": None}
    for seed, reason in zip(order["seeds"], results(order), strict=True):
        if reason is None:
            told["passed"] += 1
        elif any(part in reason for part in order["caught_by"]):
            return {**told, "seed": seed, "reason": reason}
        elif told["other"] is None:
            told["other"] = f"seed {seed}: {reason}"
    return told


if __name__ == "__main__":
    import shardraft

    order = json.loads(sys.argv[1])
    assert shardraft.__file__.startswith(order["tree"]), f"{shardraft.__file__} is another tree than {order['tree']}"
    print(json.dumps(search(order)))
