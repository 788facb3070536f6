"""The saved tables from which ``bench.publish`` writes docs/reference/performance.md."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Final

import attrs

import shardraft
from bench.harness.machine import describe_machine
from bench.harness.spread import markdown_table

DEFAULT_OUT: Final = Path(__file__).resolve().parents[1] / "out"
QUARTILE_ROUNDS_MIN: Final = 5
"""From this many rounds on, the quartiles judge a ratio. The extremes would make more rounds less conclusive."""


@attrs.frozen(kw_only=True)
class Figure:
    """A measured value: the median of its rounds, with the lowest and the highest round."""

    median: float
    lowest: float | None = None
    """None if the range is unknown, as it is for a single round."""
    highest: float | None = None
    rounds: Sequence[float] = ()
    """Empty if only the summary was kept."""
    style: str
    """A format specification, such as ``,.0f``."""
    unit: str = ""
    is_ratio: bool = False

    @classmethod
    def of(cls, rounds: Iterable[float], style: str, unit: str = "", *, is_ratio: bool = False) -> Figure:
        values = list(rounds)
        figure = cls(median=median(values), rounds=values, style=style, unit=unit, is_ratio=is_ratio)
        return attrs.evolve(figure, lowest=min(values), highest=max(values)) if len(values) > 1 else figure

    @classmethod
    def ratio(cls, ours: Iterable[float], theirs: Iterable[float]) -> Figure:
        """Return the ratios of corresponding rounds."""
        return cls.of((own / other for own, other in zip(ours, theirs, strict=True)), ".2f", is_ratio=True)

    @property
    def is_inconclusive(self) -> bool:
        """Whether this is a ratio whose rounds disagree about the winner. A small but steady loss is a loss."""
        if not self.is_ratio or self.lowest is None or self.highest is None:
            return False
        if len(self.rounds) < QUARTILE_ROUNDS_MIN:
            return self.lowest < 1 < self.highest
        lower, _, upper = quantiles(self.rounds, n=4, method="inclusive")
        return lower < 1 < upper

    def __str__(self) -> str:
        words = [f"{self.median:{self.style}}"]
        if self.lowest is not None:
            words.append(f"({self.lowest:{self.style}} to {self.highest:{self.style}})")
        if self.unit:
            words.append(self.unit)
        return " ".join(words) + (", inconclusive" if self.is_inconclusive else "")


Cell = str | Figure
Rows = Sequence[Sequence[Cell]]


@attrs.frozen(kw_only=True)
class Table:
    """The results of one benchmark, and how they were obtained. The first cell of each row is its label.

    A table without rows and version only records the command with which ``bench.tables`` will measure it.
    """

    version: str
    build: str
    command: str
    machine: str
    header: Sequence[str]
    rows: Rows

    def as_markdown(self) -> str:
        if not self.rows:
            return f"This table has not been measured yet: `{self.command}`\n"
        table = markdown_table(self.header, [[str(cell) for cell in row] for row in self.rows])
        return f"{table}Version {self.version}, {self.build}: `{self.command}`\n"

    def write(self, path: Path) -> None:
        """Write the table as JSON, with one line for each row, so that a diff shows which rows changed."""
        fields = attrs.asdict(self, filter=lambda field, value: value != field.default)
        rows = ",\n".join(f"  {_json_of(row)}" for row in fields.pop("rows"))
        head = "".join(f' "{name}": {_json_of(value)},\n' for name, value in fields.items())
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'{{\n{head} "rows": [\n{rows}\n ]\n}}\n', encoding="utf-8")

    @classmethod
    def read(cls, path: Path) -> Table:
        fields = json.loads(path.read_text(encoding="utf-8"))
        rows = [[cell if isinstance(cell, str) else Figure(**cell) for cell in row] for row in fields["rows"]]
        return cls(**(fields | {"rows": rows}))


def _json_of(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def saved_path(name: str, out: Path = DEFAULT_OUT) -> Path:
    return out / "tables" / f"{name}.json"


def save_table(name: str, header: Sequence[str], rows: Rows, out: Path = DEFAULT_OUT) -> None:
    """Save a table that this program has measured, and show it. A table without rows is not saved."""
    if not rows:
        return
    out.mkdir(parents=True, exist_ok=True)
    table = Table(
        version=shardraft.RELEASE,
        build=_measured_build(),
        command=_own_command(),
        machine=describe_machine(out),
        header=header,
        rows=rows,
    )
    table.write(saved_path(name, out))
    # Standard output may carry a program's JSON.
    print(f"\n{table.as_markdown()}Saved as {saved_path(name, out)}", file=sys.stderr, flush=True)


@cache
def _measured_build() -> str:
    """Return the build of this program and of the processes that it starts, in its own directory or in another.

    They differ after ``python -P``, which children do not inherit, or with a relative path in PYTHONPATH.
    """
    command = [sys.executable, "-c", "import shardraft; print(shardraft.build())"]
    children = {subprocess.check_output(command, cwd=directory, text=True).strip() for directory in (".", "/")}
    return shardraft.build() if children == {shardraft.build()} else "only partly compiled"


def _own_command() -> str:
    spec = sys.modules["__main__"].__spec__
    program = ["-m", spec.name.removesuffix(".__main__")] if spec else [Path(sys.argv[0]).name]
    return shlex.join(["python", *program, *sys.argv[1:]])
