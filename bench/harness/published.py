"""Selects the rows of the comparison that docs/reference/performance.md shows, and saves them as its tables."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from bench.harness.results import Line, Results
from bench.harness.rows import Kind, Measurement
from bench.harness.saved import Cell, Figure, Rows, save_table
from bench.harness.targets import OWN

ASYNCHRONOUS_ROWS: Final = {
    "puts-1": "puts, 1 in flight",
    "puts-16": "puts, 16 in flight",
    "puts-256": "puts, 256 in flight",
    "batches-100": "puts in batches of 100, 16 in flight",
    "batches-1000": "puts in batches of 1,000, 4 in flight",
    "gets-256": "gets, 256 in flight",
    "get-many-100": "keys in `get_many` of 100, 16 in flight",
    "scan": "keys in an unordered scan",
    "ycsb-A": "YCSB A (half reads, half updates), 64 in flight",
    "ycsb-E": "YCSB E (short scans), 64 in flight",
}
CONTENTION_COLUMNS: Final = {
    "lock": "one lock",
    "counter": "one counter",
    "transfer": "transfers between two accounts",
    "cross-shard": "the same, across shards",
}
CONTENTION_TASKS: Final = (10, 1_000)
IN_TABLE_OF_PEERS: Final = ("get", "counter", "lock", "free-lock", "put-alone", "get-alone", "list-3")
"""The blocking workloads that the page shows from ``bench.peers`` instead."""
MISSING: Final = "not measured"


def table_of(key: str) -> str | None:
    """Return the name of the table that shows the rate of the row ``key``, if any does."""
    kind, _, name = key.partition("-")
    if kind == Kind.WORKERS and name not in IN_TABLE_OF_PEERS:
        return "blocking"
    if kind == Kind.CONTENDERS and name.rpartition("-")[2] in map(str, CONTENTION_TASKS):
        return "contention"
    return "asynchronous" if key in ASYNCHRONOUS_ROWS else None


def save_tables(results: Results, out: Path) -> None:
    etcd = next((line.outcome.version.partition(",")[0] for line in results if line.outcome.system == "etcd"), "etcd")
    save_table("blocking", ["workload", OWN, etcd, "ratio"], _blocking(results), out)
    save_table("asynchronous", ["workload", OWN, etcd, "Redis"], _asynchronous(results), out)
    save_table("failover-and-memory", ["", OWN, etcd], _failover_and_memory(results), out)
    save_table("contention", ["tasks", *CONTENTION_COLUMNS.values()], _contention(results), out)


def rate_of(line: Line | None) -> Cell:
    if line is None or not line.rounds:
        return MISSING
    return Figure.of(line.rounds, ",.0f" if max(line.rounds) >= 20 else ".1f")


def ratio_of(ours: Line | None, theirs: Line | None) -> Cell:
    if ours is None or theirs is None or not 0 < len(ours.rounds) == len(theirs.rounds):
        return ""
    return Figure.ratio(ours.rounds, theirs.rounds)


def _measured(rows: Rows) -> Rows:
    return [row for row in rows if isinstance(row[1], Figure)]


def _measurement(line: Line | None) -> Measurement | None:
    return line.measurement if line else None


def _blocking(results: Results) -> Rows:
    rows: list[list[Cell]] = []
    for ours in results:
        if ours.outcome.system == OWN and table_of(ours.outcome.key) == "blocking":
            etcd, workload = results.line(ours.outcome.key, "etcd"), ours.outcome.workload.partition(";")[0]
            rows.append([workload, rate_of(ours), rate_of(etcd), ratio_of(ours, etcd)])
    return _measured(rows)


def _asynchronous(results: Results) -> Rows:
    def cell(key: str, system: str) -> Cell:
        return "no ordered keys" if (key, system) == ("ycsb-E", "redis") else rate_of(results.line(key, system))

    systems = (OWN, "etcd", "redis")
    return _measured([[label, *(cell(key, each) for each in systems)] for key, label in ASYNCHRONOUS_ROWS.items()])


def _failover_and_memory(results: Results) -> Rows:
    gaps: list[Cell] = ["seconds until writes resume after a leader's process is killed"]
    memory: list[Cell] = ["MiB of memory of an idle host or member"]
    for system in (OWN, "etcd"):
        failover, idle = _measurement(results.line("failover", system)), _measurement(results.line("idle", system))
        gaps.append(Figure.of(failover.samples, ".2f") if failover else MISSING)
        memory.append(Figure.of([idle.rss_bytes_largest / 2**20], ".0f") if idle else MISSING)
    return _measured([gaps, memory])


def _contention(results: Results) -> Rows:
    return _measured(
        [
            [f"{tasks:,}", *(rate_of(results.line(f"contenders-{mix}-{tasks}", OWN)) for mix in CONTENTION_COLUMNS)]
            for tasks in CONTENTION_TASKS
        ]
    )
