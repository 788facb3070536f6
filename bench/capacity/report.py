"""The options that both programs share, and their results as tables and a plot."""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.capacity.callers import Round
from bench.harness.saved import DEFAULT_OUT, Cell, Figure, Table, save_table, saved_path
from bench.publish import RESULTS

ONE_SLOW = "one replica slow"
"""Ends the name of the setup in which one replica of the larger cluster has a smaller quota."""


def parser_for(description: str | None, parts: Sequence[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="measure only these")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=3, metavar="N", help="default: 3")
    parser.add_argument("--quick", action="store_const", dest="rounds", const=1, help="the same as --rounds 1")
    parser.add_argument("--seconds", type=float, default=3, help="the length of a round (default: 3)")
    callers = "the calling processes for each server (default: 4)"
    parser.add_argument("--callers", type=int, choices=range(1, 65), default=4, metavar="N", help=callers)
    quota = "each server's share of a core; leave most of the machine to the callers (default: 6)"
    parser.add_argument("--cpu-percent", type=int, choices=range(1, 101), default=6, metavar="N", help=quota)
    parser.add_argument(
        "--out", type=Path, default=DEFAULT_OUT, help="the directory for the results (default: bench/out)"
    )
    return parser


class Report:
    """The gains and the rates of a cluster that has ``factor`` times the servers of a small one."""

    def __init__(self, name: str, title: str, factor: int, out: Path, throttle: str = "") -> None:
        self._name, self._title, self._factor, self._out = name, title, factor, out
        self._suffix = f", with {throttle}" if throttle else ""
        self._columns: list[str] = []
        self._gains: dict[str, list[Figure]] = {}
        self._rounds: dict[str, list[Sequence[Round]]] = {}

    def add(self, column: str, results: Mapping[str, Sequence[Round]]) -> None:
        """Add the rounds of each setup for one workload or system.

        The first four setups must be the small cluster with few callers and with all callers, the larger cluster, and
        the control.
        """
        self._columns.append(column)
        for setup, rounds in results.items():
            self._rounds.setdefault(setup, []).append(rounds)
            print(f"{column}; {setup}: {_rate(rounds)}, {_quota_percent(rounds):.0f} % of the quota", flush=True)
        few, small, larger, control, *_ = results.values()
        for row, measured, reference in (
            (f"{self._factor} times the callers", larger, few),
            ("the same callers", larger, small),
            ("control, with the same callers", control, small),
            *((f"{ONE_SLOW}, with the same callers", results[each], small) for each in results if ONE_SLOW in each),
        ):
            self._gains.setdefault(row, []).append(_gain(measured, reference))

    def save(self) -> None:
        if not self._columns:
            return
        gains: list[list[Cell]] = [[row, *figures] for row, figures in self._gains.items()]
        save_table(self._name, [f"gain of {self._title}{self._suffix}", *self._columns], gains, self._out)
        rates: list[list[Cell]] = [
            [setup, *map(_rate, columns), f"{min(map(_quota_percent, columns)):.0f} %"]
            for setup, columns in self._rounds.items()
        ]
        header = [f"calls per second, at a mean latency{self._suffix}", *self._columns, "quota used"]
        save_table(f"{self._name}-rates", header, rates, self._out)
        _plot(self._out)


def _gain(measured: Sequence[Round], reference: Sequence[Round]) -> Figure:
    pairs = list(zip(measured, reference, strict=True))
    gains = [new.calls_per_second / old.calls_per_second for new, old in pairs]
    with_voter = [new.total_per_second / old.total_per_second for new, old in pairs]
    return Figure.of(gains, ".1f", f"or {median(with_voter):.1f} with the voter" if with_voter != gains else "")


def _rate(rounds: Sequence[Round]) -> Figure:
    latency_ms = median(each.mean_ms for each in rounds)
    style = ",.0f" if latency_ms >= 10 else ".1f"
    voter_rate = median(each.total_per_second - each.calls_per_second for each in rounds)
    voter = f"+ {voter_rate:,.0f} from the voter, " if voter_rate else ""
    return Figure.of([each.calls_per_second for each in rounds], ",.0f", f"{voter}at {latency_ms:{style}} ms")


def _quota_percent(rounds: Sequence[Round]) -> float:
    return 100 * median(each.quota_used for each in rounds)


def _plot(out: Path) -> None:
    """Plot the gains of both programs. The published result stands in for one that the directory lacks."""
    import matplotlib.figure

    paths = [saved_path(name, out) for name in ("hosts", "learners")]
    tables = [Table.read(path if path.exists() else RESULTS / path.name) for path in paths]
    picture = matplotlib.figure.Figure(figsize=(6 * len(tables), 4), layout="constrained")
    for position, table in enumerate(tables, 1):
        axes = picture.add_subplot(1, len(tables), position)
        title, *columns = table.header
        for (label, *cells), offset, color in zip(table.rows, (-0.27, 0, 0.27), ("C0", "C1", "silver"), strict=False):
            gains = [cell.median for cell in cells if isinstance(cell, Figure)]
            bars = axes.bar([number + offset for number in range(len(gains))], gains, 0.27, color=color, label=label)
            axes.bar_label(bars, fmt="%.1f", fontsize=9)
        axes.axhline(1, linestyle="--", linewidth=0.8, color="gray", zorder=0)
        axes.set_xticks(range(len(columns)), [column.replace(", ", ",\n") for column in columns], fontsize=9)
        axes.set_title(title)
        axes.margins(y=0.35)
        axes.legend(fontsize=9, loc="upper right")
    picture.savefig(out / "capacity.png", dpi=100)
    print(f"Picture: {out / 'capacity.png'}")
