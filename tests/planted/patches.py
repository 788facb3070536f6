"""A planted bug is a file with a few header lines that describe the bug, followed by a unified diff.

::

    Mistake: the follower acknowledges entries before they are durable.
    Breaks: docs/protocol/raft.md, "Persistence"; section 5.3 with Figure 2 ("persistent state").
    Caught by: promised what is not on its disk | counts as committed but
    World: --hosts 5 --seconds 10 --kinds "shorten reigns,crash leader"

    --- a/shardraft/raft/follower.py
    +++ b/shardraft/raft/follower.py
    @@ ...

*Caught by* lists substrings of the failure messages that count as finding the bug. Any other failure is a side effect
of the patch, and proves nothing. *World* is optional, and has options of ``shardraft sim``. Selecting only the two or
three kinds of faults that a bug needs makes a rare failure frequent. For an interleaving that is still rare, *Scenario*
replaces *World*, and names a scenario from ``tests/sim/*/*_scenarios.py``.

A design bug may be planted in the simulator's oracle as well. Comparing replicas with the oracle then shows nothing, so
the checks of the clients' results must find the bug.

The diff is applied by matching its text, and its line numbers are ignored: the lines that a hunk expects must occur
exactly once in their file. A patch therefore survives changes elsewhere in the file, and is rejected when its own lines
have changed.
"""

from __future__ import annotations

import shlex
from pathlib import Path

import attrs

from shardraft.sim.options import SimulationOptions, feature_flags

DIRECTORY = Path(__file__).parent
TREE = DIRECTORY.parents[1]
PACKAGES = ("shardraft", "router")
"""The top-level directories that a patch may change, and that are copied into a patched tree."""

_FIELDS = ("Mistake", "Breaks", "Caught by", "World", "Scenario")


class PatchRefused(Exception):
    """A patch file is malformed, or does not apply to the source tree."""


@attrs.frozen
class Hunk:
    """Replaces the lines ``before`` with ``after``, wherever they occur in the file at ``path``."""

    path: str
    before: tuple[str, ...]
    after: tuple[str, ...]


@attrs.frozen
class PlantedBug:
    """One known bug, parsed from its patch file."""

    name: str
    mistake: str
    breaks: str
    caught_by: tuple[str, ...]
    """Substrings of the simulator's failure messages that count as finding this bug."""
    world: str
    """The ``shardraft sim`` options of a simulation that exposes this bug."""
    hunks: tuple[Hunk, ...]
    scenario: str = ""

    def recognizes(self, reason: str) -> bool:
        """Returns whether a simulation that failed with ``reason`` has found this bug."""
        return any(part in reason for part in self.caught_by)

    def options(self, seed: int) -> SimulationOptions:
        """Return the simulation options for ``seed``. Raises ``PatchRefused`` if ``world`` has an unknown option."""
        words = shlex.split(self.world)
        # A world has no rare modes unless it names them, so that a new mode does not outdate every recorded seed.
        # It has no whole reads either, whose check would find many bugs of transactions before the intended check does.
        given: dict[str, object] = {"modes": (), "whole_reads": False, "cut_reads": False}
        for option, value in zip(words[::2], words[1::2], strict=True):
            name = option.removeprefix("--")
            if name in ("hosts", "spares", "readers", "watchers", "shards", "parts"):
                given[name] = int(value)
            elif feature_flags().get(flag := name.replace("-", "_")) or flag in ("whole_reads", "cut_reads"):
                given[flag] = value == "yes"
            elif name == "seconds":
                given[name] = float(value)
            elif name == "learners":
                given[name] = tuple(int(count) for count in value.split(",") if count != "0")
            elif name == "only-faults" and value == "none":
                given["only_faults"] = ()
            elif name == "modes" and value == "by-seed":
                given[name] = None
            elif name in ("kinds", "modes"):
                given[name] = tuple(value.split(","))
            else:
                raise PatchRefused(f"{self.name}: there is no option {option}")
        return SimulationOptions(seed=seed, **given)


def planted_bugs() -> list[PlantedBug]:
    """Return all planted bugs, sorted by name."""
    return [read(path) for path in sorted(DIRECTORY.glob("*.patch"))]


def read(path: Path) -> PlantedBug:
    """Parse a patch file. Raises ``PatchRefused`` if it is malformed."""
    header, mark, diff = path.read_text().partition("\n--- ")
    fields = dict.fromkeys(_FIELDS, "")
    for line in header.splitlines():
        name, colon, value = line.partition(":")
        if line and (not colon or name not in fields):
            raise PatchRefused(f'{path.name}: "{line}" says nothing known')
        if line:
            fields[name] = value.strip()
    missing = [name for name in _FIELDS[:3] if not fields[name]]
    if missing or not mark:
        raise PatchRefused(f"{path.name} lacks {', '.join(missing) or 'a diff'}")
    caught_by = tuple(part.strip() for part in fields["Caught by"].split("|"))
    hunks = _hunks(mark.lstrip("\n") + diff)
    return PlantedBug(
        path.stem, fields["Mistake"], fields["Breaks"], caught_by, fields["World"], hunks, fields["Scenario"]
    )


def _hunks(diff: str) -> tuple[Hunk, ...]:
    hunks: list[Hunk] = []
    path, before, after = "", [], []

    def end() -> None:
        if before or after:
            hunks.append(Hunk(path, tuple(before), tuple(after)))
        before.clear()
        after.clear()

    for line in diff.splitlines():
        if line.startswith(("@@ ", "--- ")):
            end()
        elif line.startswith("+++ "):
            path = line.removeprefix("+++ b/")
        else:
            if line[:1] in ("", " ", "-"):
                before.append(line[1:])
            if line[:1] in ("", " ", "+"):
                after.append(line[1:])
    end()
    return tuple(hunks)


def apply(bug: PlantedBug, tree: Path) -> list[Path]:
    """Apply ``bug`` to the files below ``tree``, and return the changed files. Raises ``PatchRefused``."""
    changed: dict[Path, None] = {}
    for hunk in bug.hunks:
        path = tree / hunk.path
        if not path.is_file():
            raise PatchRefused(f"{bug.name}: there is no file {hunk.path}")
        path.write_text(_changed(bug.name, hunk, path.read_text()))
        changed[path] = None
    return list(changed)


def _changed(name: str, hunk: Hunk, text: str) -> str:
    lines, before = text.split("\n"), list(hunk.before)
    positions = [position for position in range(len(lines)) if lines[position : position + len(before)] == before]
    if len(positions) != 1:
        expected = "\n".join(before)
        raise PatchRefused(f"{name}: these lines stand {len(positions)} times in {hunk.path}, not once:\n{expected}")
    lines[positions[0] : positions[0] + len(before)] = hunk.after
    return "\n".join(lines)
