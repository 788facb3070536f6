"""The options that both programs share, and their results as JSON, Markdown and a plot."""

from __future__ import annotations

import argparse
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

from bench.harness.machine import describe_machine
from bench.harness.saved import DEFAULT_OUT, Cell, Figure, save_table
from bench.harness.spread import markdown_table, spread

SMALLEST = {"hosts": 3, "learners": 1}
"""The size of a reference cluster in each report."""


def parser_for(description: str | None, rows: Sequence[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="three rounds of one second instead of five of three")
    parser.add_argument("--only", nargs="+", choices=rows, default=rows, help="measure only these rows")
    parser.add_argument(
        "--out", type=Path, default=DEFAULT_OUT, help="the directory for the results (default: bench/out)"
    )
    return parser


def rounds_and_seconds(options: argparse.Namespace) -> tuple[int, float]:
    return (3, 1.0) if options.quick else (5, 3.0)


class Report:
    """The results of one program. The JSON file is rewritten after each, so that an interrupted run keeps them."""

    def __init__(self, name: str, out: Path) -> None:
        out.mkdir(parents=True, exist_ok=True)
        self._name, self._out, self._machine = name, out, describe_machine(out)
        self._gains: dict[str, dict[int, dict[str, Any]]] = {}
        self._figures: list[dict[str, Any]] = []
        self._save()

    def add_gain(self, row: str, size: int, rounds: Sequence[tuple[float, float]]) -> None:
        capacities, gains = zip(*rounds, strict=True)
        cell = {
            "capacity": median(capacities),
            "gain": median(gains),
            "capacity_by_round": capacities,
            "gain_by_round": gains,
        }
        self._gains.setdefault(row, {})[size] = cell
        print(f"{row}, {size} {self._name}: gain {spread(gains, '.2f')}", flush=True)
        self._save()

    def add_figure(self, row: str, value: float, unit: str, target: str = "") -> None:
        self.add_rounds(row, [value], unit, target)

    def add_rounds(self, row: str, rounds: Sequence[float], unit: str, target: str = "") -> None:
        self._figures.append({"row": row, "value": median(rounds), "rounds": rounds, "unit": unit, "target": target})
        print(f"{row}: {spread(rounds, '.3g')} {unit}", flush=True)
        self._save()

    def _save(self) -> None:
        results = {"machine": self._machine, "gains": self._gains, "figures": self._figures}
        (self._out / f"{self._name}.json").write_text(json.dumps(results, indent=1) + "\n")

    def finish(self) -> None:
        """Print and save the tables, and plot the gains of both programs as far as the directory has them."""
        figures = [
            [each["row"], f"{spread(each['rounds'], '.3g')} {each['unit']}", each["target"]] for each in self._figures
        ]
        text = self._by_size(f"gain, by number of {self._name}", lambda cell: spread(cell["gain_by_round"], ".1f"))
        text += self._by_size(
            "calls per CPU second of the busiest process", lambda cell: spread(cell["capacity_by_round"], ",.0f")
        )
        text += markdown_table(["", "measured", "target"], figures) + self._machine + "\n"
        (self._out / f"{self._name}.md").write_text(text)
        _plot(self._out)
        print(f"\n{text}Saved in {self._out}: {self._name}.json, {self._name}.md and capacity.png")

    def save_gains(self, name: str, header: Sequence[str], sizes: Sequence[int], capacity_at: int = 0) -> None:
        """Save the gains at ``sizes`` as a table. With ``capacity_at``, rows begin with the capacity at that size."""
        columns = [(capacity_at, "capacity_by_round", ",.0f")] if capacity_at else []
        columns += [(size, "gain_by_round", ".1f") for size in sizes]
        rows: list[list[Cell]] = [
            [row, *(Figure.of(cells[size][key], style) if size in cells else "omitted" for size, key, style in columns)]
            for row, cells in self._gains.items()
        ]
        save_table(name, header, rows, self._out)

    def save_figures(self, name: str, title: str) -> None:
        rows: list[list[Cell]] = [
            [each["row"], Figure.of(each["rounds"], ".3g", each["unit"])] for each in self._figures
        ]
        save_table(name, [title, "measured"], rows, self._out)

    def _by_size(self, title: str, show: Callable[[dict[str, Any]], str]) -> str:
        sizes = sorted({size for cells in self._gains.values() for size in cells})
        rows = [
            [row, *[show(cells[size]) if size in cells else "omitted" for size in sizes]]
            for row, cells in self._gains.items()
        ]
        return markdown_table([title, *map(str, sizes)], rows)


def _plot(out: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 4), layout="constrained")
    for position, (name, smallest) in enumerate(SMALLEST.items(), 1):
        path = out / f"{name}.json"
        gains = json.loads(path.read_text())["gains"] if path.exists() else {}
        sizes = sorted({smallest} | {int(size) for cells in gains.values() for size in cells})
        axes = figure.add_subplot(1, len(SMALLEST), position)
        axes.plot(sizes, [size / smallest for size in sizes], "--", color="gray", label="proportional")
        for (row, cells), marker in zip(gains.items(), "os^vD", strict=False):
            points = {smallest: 1.0} | {int(size): cell["gain"] for size, cell in cells.items()}
            axes.plot(list(points), list(points.values()), marker=marker, label=row)
        axes.set(xlabel=name, xticks=sizes, ylim=(0, None), ylabel=f"estimated capacity, relative to {smallest}")
        axes.grid(alpha=0.3)
        axes.legend(fontsize=9)
    figure.savefig(out / "capacity.png", dpi=100)
