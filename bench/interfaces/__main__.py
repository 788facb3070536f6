"""Times each feature through each interface, on a small and a large input, beside etcd.

One caller uses three hosts with eight shards and a gateway, or three members of etcd. The interfaces take turns in
each round. On a busy machine, trust only the CPU time. Linux only.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from bench.harness.saved import DEFAULT_OUT, Cell, Figure, save_table
from bench.interfaces.caller import Caller, Cost
from bench.interfaces.site import etcdctl_program
from bench.interfaces.workloads import LISTS, WORKLOADS
from bench.systems.etcd import Etcd, etcd_version

OWN: Final = ("trio", "asyncio", "blocking", "HTTP", "command")
BASELINE: Final = "baseline "

Rounds = Mapping[str, Sequence[Cost]]
"""The rounds of one workload by column. A column is an interface, or ``BASELINE`` followed by one."""


def parse(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.interfaces", description=__doc__)
    parser.add_argument("words", nargs="*", metavar="WORD", help="measure only the workloads with one of these words")
    parser.add_argument("--only", nargs="+", choices=[*OWN, "etcd", "etcdctl"], help="measure only these interfaces")
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the shardraft of this interpreter")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=5, metavar="N", help="default: 5")
    parser.add_argument("--seconds", type=float, default=0.2, help="the length of a round (default: 0.2)")
    parser.add_argument("--out", type=Path, default=DEFAULT_OUT, help="where to save the tables (default: bench/out)")
    options = parser.parse_args(arguments)
    options.workloads = [name for name in WORKLOADS if any(word in name for word in options.words or [""])]
    if not options.workloads:
        parser.error(f"no workload has these words; the workloads are: {'; '.join(WORKLOADS)}")
    return options


def installed_interfaces(wanted: Sequence[str] | None) -> list[str]:
    missing = {"etcd": Etcd().missing()}
    missing["etcdctl"] = missing["etcd"] or (None if etcdctl_program() else "it is not in the directory of etcd")
    interfaces = []
    for interface in wanted or (*OWN, *missing):
        if reason := missing.get(interface):
            print(f"{interface} is skipped: {reason}")
        else:
            interfaces.append(interface)
    return interfaces


def measure(workload: str, columns: Mapping[str, Caller], rounds: int, seconds: float) -> Rounds:
    """The order of the columns alternates, so that a drift in speed affects all equally."""
    results: dict[str, list[Cost]] = {}
    for number in range(rounds):
        for column in list(columns)[:: -1 if number % 2 else 1]:
            if cost := columns[column].measure(workload, column.removeprefix(BASELINE), seconds):
                results.setdefault(column, []).append(cost)
    return results


def style_of(microseconds: float) -> str:
    return ",.0f" if microseconds >= 100 else ".1f" if microseconds >= 10 else ".2f"


def cost_cell(rounds: Sequence[Cost] | None) -> Cell:
    if not rounds:
        return ""
    cpu_us, elapsed_us = median(each.cpu_us for each in rounds), median(each.elapsed_us for each in rounds)
    return Figure(median=cpu_us, style=style_of(cpu_us), unit=f"/ {elapsed_us:{style_of(elapsed_us)}}")


def list_cells(rounds: Rounds) -> list[Cell]:
    """Return the lists per second of the blocking client, HTTP and etcd, and the first two as ratios to the last."""
    *ours, etcd = [
        [1e6 / (each.elapsed_us * each.units) for each in rounds[name]] for name in ("blocking", "HTTP", "etcd")
    ]
    return [*(Figure.of(rates, ",.0f") for rates in (*ours, etcd)), *(Figure.ratio(rates, etcd) for rates in ours)]


def baseline_cell(rounds: Rounds, interface: str) -> Cell:
    if interface not in rounds:
        return ""
    ours, theirs = rounds[interface], rounds[BASELINE + interface]
    return Figure.ratio([each.cpu_us for each in ours], [each.cpu_us for each in theirs])


def save_tables(results: Mapping[str, Rounds], interfaces: Sequence[str], baseline: str | None, out: Path) -> None:
    names = {"etcd": f"etcd {etcd_version()}"} if "etcd" in interfaces else {}
    rows = [[name, *(cost_cell(rounds.get(each)) for each in interfaces)] for name, rounds in results.items()]
    save_table("interfaces", ["µs of CPU time / elapsed", *(names.get(each, each) for each in interfaces)], rows, out)
    if {"blocking", "HTTP", "etcd"} <= set(interfaces):
        header = ["lists per second", "blocking", "HTTP", names["etcd"], "blocking to etcd", "HTTP to etcd"]
        save_table("lists", header, [[name, *list_cells(results[name])] for name in LISTS if name in results], out)
    if baseline is not None:
        own = [each for each in interfaces if each in OWN]
        rows = [[name, *(baseline_cell(rounds, each) for each in own)] for name, rounds in results.items()]
        save_table("interfaces-baseline", [f"CPU time as a ratio to {baseline}", *own], rows, out)


def main(arguments: list[str] | None = None) -> None:
    options = parse(arguments)
    interfaces = installed_interfaces(options.only)
    results: dict[str, Rounds] = {}
    with ExitStack() as stack:
        ours = Caller(stack, sys.executable, not set(interfaces) <= set(OWN))
        baseline = Caller(stack, options.baseline, False) if options.baseline else None
        columns = {}
        for interface in interfaces:
            columns[interface] = ours
            if baseline is not None and interface in OWN:
                columns[BASELINE + interface] = baseline
        for name in options.workloads:
            results[name] = rounds = measure(name, columns, options.rounds, options.seconds)
            print(f"{name}: {'; '.join(f'{each} {cost_cell(rounds[each])}' for each in rounds)}", flush=True)
    save_tables(results, interfaces, None if baseline is None else baseline.version, options.out)


if __name__ == "__main__":
    main()
