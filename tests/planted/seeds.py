"""Simulates seeds in order in a given source tree, patched or not, and reports the first seed that finds a bug.

``finder`` starts this module as a subprocess, with that tree on PYTHONPATH, so it imports nothing from ``tests``. It
prints one line of JSON: the seed that failed as expected and its failure message, the number of seeds that passed, and
the first unexpected failure, if there was one.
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

SCENARIO_FILES = sorted((Path(__file__).parents[1] / "sim").glob("*/*_scenarios.py"))


def run(scenario: str, world: dict[str, Any]) -> str | None:
    """Run one simulation or scenario. Returns its failure message, or None if it passed."""
    try:
        if scenario:
            files = [runpy.run_path(str(path))["SCENARIOS"] for path in SCENARIO_FILES]
            next(scenarios for scenarios in files if scenario in scenarios)[scenario](world["seed"])
            return None
        given = {name: tuple(each) if isinstance(each, list) else each for name, each in world.items()}
        simulate(SimulationOptions(**given))
    except SimulationFailure as failure:
        return failure.reason
    return None


def results(job: dict[str, Any]) -> Iterator[str | None]:
    """Yield the failure message of each seed in order, or None for a seed that passes."""
    worlds = [{**job["world"], "seed": seed} for seed in job["seeds"]]
    if job["processes"] == 1:
        yield from map(partial(run, job["scenario"]), worlds)
        return
    with multiprocessing.Pool(job["processes"]) as pool:
        yield from pool.imap(partial(run, job["scenario"]), worlds)


def search(job: dict[str, Any]) -> dict[str, Any]:
    """Run seeds until one finds the bug, and return the fields of ``finder.Found``."""
    result: dict[str, Any] = {"seed": None, "reason": None, "passed": 0, "other": None}
    for seed, reason in zip(job["seeds"], results(job), strict=True):
        if reason is None:
            result["passed"] += 1
        elif any(part in reason for part in job["caught_by"]):
            return {**result, "seed": seed, "reason": reason}
        elif result["other"] is None:
            result["other"] = f"seed {seed}: {reason}"
    return result


if __name__ == "__main__":
    import shardraft

    job = json.loads(sys.argv[1])
    assert shardraft.__file__.startswith(job["tree"]), f"{shardraft.__file__} is another tree than {job['tree']}"
    print(json.dumps(search(job)))
