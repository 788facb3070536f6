"""``make planted-bugs``: plant each known bug in a copy of the source tree, and check that the simulator finds it.

For each bug, prints the seed that found it and the simulator's failure message. That seed must pass without the bug.
Exits with code 1 if a bug is not found within ``SEEDS_MAX`` seeds. The seeds that find bugs are saved in
``caught.json``, and the tests try those seeds first.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs

from shardraft.sim.options import feature_flags
from tests.planted.patches import DIRECTORY, PACKAGES, TREE, PlantedBug, apply, planted_bugs

SEEDS_MAX = 500
REASON_CHARS_MAX = 110
"""Number of characters of the simulator's failure message that the report shows."""

WORLD = (
    "hosts",
    "spares",
    "shards",
    "learners",
    "seconds",
    "kinds",
    "modes",
    "only_faults",
    "whole_reads",
    "cut_reads",
    *feature_flags(),
)
"""The simulation options that a patch's ``World`` line may set."""

CAUGHT_FILE = DIRECTORY / "caught.json"


@attrs.frozen
class Found:
    """The result of a search for one bug."""

    seed: int | None
    """The first seed that failed in the expected way, or None if no seed did."""
    reason: str | None
    """The simulator's failure message for ``seed``, or None if no seed found the bug."""
    passed: int
    """Number of seeds that passed."""
    other: str | None
    """The first failure that does not match the bug, or None."""


@contextlib.contextmanager
def planted(bug: PlantedBug) -> Iterator[Path]:
    """Yield the path of a temporary copy of the source tree with ``bug`` applied. Raises ``PatchRefused``."""
    with tempfile.TemporaryDirectory(prefix="planted-") as name:
        tree = Path(name).resolve()
        for package in PACKAGES:
            # Another process may be writing bytecode, and would rename its temporary file during the copy.
            shutil.copytree(TREE / package, tree / package, ignore=shutil.ignore_patterns("*.pyc.*"))
        for path in apply(bug, tree):
            # Python validates cached bytecode by the source's modification time and size, which a patch may leave
            # unchanged.
            for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
                compiled.unlink()
        yield tree


def search(bug: PlantedBug, tree: Path, seeds: Sequence[int], processes: int = 1) -> Found:
    """Simulate ``seeds`` in order, with the source code in ``tree``, until a seed finds ``bug``."""
    world = attrs.asdict(bug.options(0))
    job = {
        "tree": str(tree),
        "world": {name: world[name] for name in WORLD},
        "scenario": bug.scenario,
        "seeds": list(seeds),
        "caught_by": bug.caught_by,
        "processes": processes,
    }
    path = os.pathsep.join((str(tree), str(tree / "router")))
    command = [sys.executable, str(DIRECTORY / "seeds.py"), json.dumps(job)]
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONSAFEPATH": "1"}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True)
    return Found(**json.loads(done.stdout))


def passes(bug: PlantedBug, seed: int) -> bool:
    """Returns whether the simulation that finds ``bug`` passes with the unpatched source tree."""
    found = search(bug, TREE, [seed])
    return found.passed == 1


def find(bug: PlantedBug, kept: int | None, seeds_max: int = SEEDS_MAX, processes: int = 1) -> Found:
    """Search for ``bug``: first with the saved seed, if there is one, and then with the seeds from 0 upward."""
    with planted(bug) as tree:
        if kept is not None:
            found = search(bug, tree, [kept])
            if found.seed is not None:
                return found
        return search(bug, tree, range(seeds_max), processes)


def load() -> dict[str, int]:
    """Return the saved seed of each bug that was found before, by bug name."""
    kept: dict[str, int] = json.loads(CAUGHT_FILE.read_text()) if CAUGHT_FILE.exists() else {}
    return kept


def save(kept: dict[str, int]) -> None:
    """Write the seed of each bug to ``caught.json``."""
    CAUGHT_FILE.write_text(json.dumps(dict(sorted(kept.items())), indent=2) + "\n")


class Finding:
    """Searches for one bug after another, prints the results, and records the bugs that are not found."""

    def __init__(self, processes: int, seeds_max: int, afresh: bool) -> None:
        self.hidden: list[str] = []
        self._seeds_max = seeds_max
        self._processes = processes
        self._afresh = afresh
        self._kept = load()

    def search_for(self, bug: PlantedBug) -> None:
        """Search for ``bug`` and print one line with the result, and another if an unrelated failure occurred."""
        kept = None if self._afresh else self._kept.get(bug.name)
        found = find(bug, kept, self._seeds_max, self._processes)
        if found.other is not None:
            print(f"  {bug.name}: an accident that proves nothing: {found.other}", flush=True)
        if found.seed is None or found.reason is None:
            self.hidden.append(bug.name)
            print(f"{bug.name:34} HIDES for {found.passed} seeds: {bug.mistake}", flush=True)
            return
        if not passes(bug, found.seed):
            self.hidden.append(bug.name)
            print(f"{bug.name:34} seed {found.seed} fails without the bug, too", flush=True)
            return
        self._kept[bug.name] = found.seed
        save(self._kept)
        print(f"{bug.name:34} seed {found.seed:3}  {found.reason.splitlines()[0][:REASON_CHARS_MAX]}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="make planted-bugs", description="Find every known mistake.")
    parser.add_argument("names", nargs="*", help="the bugs to find (default: all)")
    parser.add_argument("--afresh", action="store_true", help="forget the kept seeds and search from seed 0 on")
    parser.add_argument("--seeds", type=int, default=SEEDS_MAX, help="search so many of them (default: %(default)s)")
    parser.add_argument("--processes", type=int, default=os.cpu_count() or 1)
    arguments = parser.parse_args()
    bugs = [bug for bug in planted_bugs() if not arguments.names or bug.name in arguments.names]
    finding = Finding(arguments.processes, arguments.seeds, arguments.afresh)
    for bug in bugs:
        finding.search_for(bug)
    print(f"{len(bugs) - len(finding.hidden)} of {len(bugs)} planted bugs are caught")
    return 1 if finding.hidden or not bugs else 0


if __name__ == "__main__":
    sys.exit(main())
