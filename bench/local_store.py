"""Compares ``open_local`` with sqlite3 in WAL mode with ``synchronous=FULL``: ``python -m bench.local_store``.

Both sync every write, in the same directory. The rounds alternate, and each yields the median time of one call.
"""

from __future__ import annotations

import argparse
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import shardraft
from bench.harness.saved import Cell, Figure, save_table

KEYS: Final = [b"key-%04d" % number for number in range(500)]
VALUE: Final = bytes(256)
ROUNDS: Final = 5


def microseconds_of(call: Callable[[bytes], object]) -> float:
    times = []
    for key in KEYS:
        began = time.perf_counter()
        call(key)
        times.append(1e6 * (time.perf_counter() - began))
    return statistics.median(times)


def open_sqlite(path: Path) -> sqlite3.Connection:
    database = sqlite3.connect(path, isolation_level=None)
    database.execute("PRAGMA journal_mode=WAL")
    database.execute("PRAGMA synchronous=FULL")
    database.execute("CREATE TABLE items (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
    return database


def measure(directory: Path) -> dict[str, list[float]]:
    with shardraft.open_local(directory / "store") as store, closing(open_sqlite(directory / "sqlite")) as database:

        def fresh_value() -> bytes:
            return b"%d" % time.monotonic_ns() + VALUE  # SQLite skips the write of an unchanged value.

        def select(key: bytes) -> object:
            return database.execute("SELECT value FROM items WHERE key = ?", (key,)).fetchone()[0]

        calls: dict[str, Callable[[bytes], object]] = {
            "local put": lambda key: store.put(key, fresh_value()),
            "sqlite put": lambda key: database.execute("REPLACE INTO items VALUES (?, ?)", (key, fresh_value())),
            "local get": store.get,
            "sqlite get": select,
        }
        times: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(ROUNDS):
            for name, call in calls.items():
                times[name].append(microseconds_of(call))
        assert all((store.get(key) or b"").endswith(VALUE) for key in KEYS), "a value is wrong"
        with store.open_replica(b"key-") as replica:
            times["replica get"] = [microseconds_of(replica.get) for _ in range(ROUNDS)]
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, help="a directory on the disk to measure; default: a temporary one")
    with tempfile.TemporaryDirectory(dir=parser.parse_args().directory) as directory:
        found = measure(Path(directory))
    print(f"shardraft {shardraft.__version__} ({shardraft.build()}), SQLite {sqlite3.sqlite_version}; one process")
    rows: list[list[Cell]] = [
        ["`open_local`", Figure.of(found["local put"], ".0f"), Figure.of(found["local get"], ".1f")],
        ["`open_local` with `open_replica`", "", Figure.of(found["replica get"], ".1f")],
        ["sqlite3", Figure.of(found["sqlite put"], ".0f"), Figure.of(found["sqlite get"], ".1f")],
    ]
    print(f"The time of a put, relative to SQLite: {Figure.ratio(found['local put'], found['sqlite put'])}")
    save_table("local-store", ["µs per call", "put", "get"], rows)


if __name__ == "__main__":
    main()
