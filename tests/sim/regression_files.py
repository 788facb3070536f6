"""Saves and loads the options of failed simulations, as regression files."""

from __future__ import annotations

import json
from pathlib import Path

import attrs

from shardraft.sim.options import SimulationOptions

DIRECTORY = Path(__file__).with_name("regressions")


def save(options: SimulationOptions, reason: str, directory: Path = DIRECTORY, suffix: str = "") -> Path:
    """Save the options of a simulation that failed with ``reason``, and return the file's path."""
    content = attrs.asdict(options, filter=lambda field, value: field.name not in ("config", "workload"))
    content["reason"] = reason.splitlines()[0]
    path = directory / f"seed-{options.seed}-{options.hosts}-{options.shards}{suffix}.json"
    path.write_text(json.dumps(content, indent=2) + "\n")
    return path


def load(path: Path) -> SimulationOptions:
    """Return the simulation options that a regression file contains."""
    content = {"modes": [], **json.loads(path.read_text())}
    given = {name: content[name] for name in attrs.fields_dict(SimulationOptions) if name in content}
    return SimulationOptions(**{name: tuple(each) if isinstance(each, list) else each for name, each in given.items()})
