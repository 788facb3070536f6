"""Measures what a fleet of mostly idle programs costs, beside etcd if that is installed.

    python -m bench.fleet [--only fleet] [--earlier /path/to/another/venv/bin/python]

Linux only. docs/reference/performance.md describes the method.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Final

from bench.capacity.clients import raise_file_limit
from bench.fleet.fleets import SETTLE_SECONDS, Fleet, Layout, etcd_fleet, shardraft_fleet
from bench.harness.saved import DEFAULT_OUT, Cell, Figure, save_table
from bench.systems.etcd import Etcd

CHANGES: Final = 5
LATENCY_ROUNDS: Final = 9
LATENCY_CHANGES: Final = 30

Row = tuple[str, str, str, str]
"""The label, the activity and quantity in ``Fleet.figures``, and the format."""
FLEET_ROWS: Final[Sequence[Row]] = (
    ("an idle watcher: servers, µs per second", "watch", "idle servers", ",.0f"),
    ("an idle watcher: client, µs per second", "watch", "idle client", ",.0f"),
    ("an idle watcher: connections", "watch", "connections", ".1f"),
    ("an idle watcher: KiB of the servers' memory", "watch", "KiB", ".0f"),
    ("connecting and starting a watch: servers, µs", "watch", "start servers", ",.0f"),
    ("connecting and starting a watch: client, µs", "watch", "start client", ",.0f"),
    ("a change, per watcher: servers, µs", "watch", "change servers", ",.0f"),
    ("a change, per watcher: client, µs", "watch", "change client", ",.0f"),
    ("ms until all watchers have a change", "watch", "ms until all", ",.0f"),
    ("ms until a single watcher has a change", "watch", "ms of latency", ".2f"),
    ("an idle in-memory replica: servers, µs per second", "replica", "idle servers", ",.0f"),
    ("an idle in-memory replica: client, µs per second", "replica", "idle client", ",.0f"),
    ("a registration: servers, µs per second", "register", "idle servers", ",.0f"),
    ("a registration: client, µs per second", "register", "idle client", ",.0f"),
)
LAYOUTS: Final = {
    "3 hosts, 8 shards": Layout(),
    "3 hosts, 64 shards": Layout(shards=64),
    "9 hosts, 8 shards": Layout(hosts=9),
}
LAYOUT_QUANTITIES: Final = (("servers, µs per second", "idle servers", ",.0f"), ("connections", "connections", ".1f"))
LEARNER_ROWS: Final[Sequence[Row]] = (
    ("an idle watcher: voters, µs per second", "watch", "idle voters", ",.0f"),
    ("an idle watcher: learners, µs per second", "watch", "idle learners", ",.0f"),
    ("an idle watcher: connections", "watch", "connections", ".1f"),
    ("an idle watcher: KiB of the servers' memory", "watch", "KiB", ".0f"),
    ("connecting and starting a watch: voters, µs", "watch", "start voters", ",.0f"),
    ("connecting and starting a watch: learners, µs", "watch", "start learners", ",.0f"),
    ("a change, per watcher: learners, µs", "watch", "change learners", ",.0f"),
    ("an idle in-memory replica: voters, µs per second", "replica", "idle voters", ",.0f"),
    ("an idle in-memory replica: learners, µs per second", "replica", "idle learners", ",.0f"),
)


async def measure(fleets: Sequence[Fleet], activity: str, count: int, rounds: int, changes: int = 0) -> None:
    print(f"{activity}: {count} clients of each of {len(fleets)} clusters", flush=True)
    async with AsyncExitStack() as stack:
        await asyncio.gather(*[fleet.start_first(stack, activity) for fleet in fleets])
        await asyncio.gather(*[fleet.measure_first() for fleet in fleets])
        await asyncio.gather(*[fleet.start_others(stack, count) for fleet in fleets])
        await asyncio.sleep(SETTLE_SECONDS)
        await asyncio.gather(*[fleet.measure_idle(rounds) for fleet in fleets])
        for fleet in [*fleets] * changes:
            await fleet.measure_change()


async def measure_latency(fleets: Sequence[Fleet]) -> None:
    async with AsyncExitStack() as stack:
        await asyncio.gather(*[fleet.start_first(stack, "watch", 1) for fleet in fleets])
        for fleet in [*fleets] * LATENCY_ROUNDS:
            await fleet.measure_latency(LATENCY_CHANGES)


async def start_versions(stack: AsyncExitStack, layout: Layout, options: argparse.Namespace) -> list[Fleet]:
    pythons = [sys.executable, *([options.earlier] if options.earlier else [])]
    return list(await asyncio.gather(*[shardraft_fleet(stack, python, layout) for python in pythons]))


def cells(fleets: Sequence[Fleet], row: Row) -> list[Cell]:
    label, activity, quantity, style = row
    return [label, *[Figure.of(fleet.figures[activity, quantity], style) for fleet in fleets]]


async def compare_with_etcd(stack: AsyncExitStack, options: argparse.Namespace) -> None:
    fleets = await start_versions(stack, Layout(), options)
    if reason := Etcd().missing():
        print(f"etcd is skipped: {reason}.")
    else:
        fleets.append(await etcd_fleet(stack))
    await measure(fleets, "watch", options.watchers, options.rounds, CHANGES)
    await measure_latency(fleets)
    await measure(fleets, "replica", options.replicas, options.rounds)
    await measure(fleets, "register", options.watchers, options.rounds)
    rows = [cells(fleets, row) for row in FLEET_ROWS]
    save_table("fleet", ["", *[fleet.name for fleet in fleets]], rows, options.out)


async def compare_layouts(stack: AsyncExitStack, options: argparse.Namespace) -> None:
    started = await asyncio.gather(*[start_versions(stack, layout, options) for layout in LAYOUTS.values()])
    # Half as many watchers, because all layouts run at once.
    await measure([fleet for fleets in started for fleet in fleets], "watch", options.watchers // 2, options.rounds)
    rows = [
        cells(fleets, (f"{name}: {label}", "watch", quantity, style))
        for label, quantity, style in LAYOUT_QUANTITIES
        for name, fleets in zip(LAYOUTS, started, strict=True)
    ]
    save_table("fleet-layouts", ["an idle watcher", *[fleet.name for fleet in started[0]]], rows, options.out)


async def measure_learners(stack: AsyncExitStack, options: argparse.Namespace) -> None:
    fleets = await start_versions(stack, Layout(learners=2, tls=True), options)
    await measure(fleets, "watch", options.watchers, options.rounds, CHANGES)
    await measure(fleets, "replica", options.replicas, options.rounds)
    rows = [cells(fleets, row) for row in LEARNER_ROWS]
    save_table("fleet-learners", ["two learners, with TLS", *[fleet.name for fleet in fleets]], rows, options.out)


TABLES: Final = {"fleet": compare_with_etcd, "fleet-layouts": compare_layouts, "fleet-learners": measure_learners}


async def run(options: argparse.Namespace) -> None:
    for name in options.only:
        async with AsyncExitStack() as stack:
            await TABLES[name](stack, options)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.fleet", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", nargs="+", choices=TABLES, default=["fleet", "fleet-learners"], help="default: all but fleet-layouts"
    )
    parser.add_argument("--earlier", metavar="PYTHON", help="also measure the shardraft that this interpreter imports")
    parser.add_argument("--watchers", type=int, default=500, help="also the number of registrations (default: 500)")
    parser.add_argument("--replicas", type=int, default=100, help="the number of in-memory replicas (default: 100)")
    parser.add_argument("--rounds", type=int, default=3, help="the idle rounds, of 10 s each (default: 3)")
    parser.add_argument("--out", type=Path, default=DEFAULT_OUT, help="the directory for the results")
    options = parser.parse_args(arguments)
    if min(options.watchers // 2, options.replicas, options.rounds) < 1:
        parser.error("there must be at least two watchers, one replica and one round")
    raise_file_limit()
    asyncio.run(run(options))


if __name__ == "__main__":
    main()
