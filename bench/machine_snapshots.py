"""Measures the cost of a machine's checked snapshot of dataclasses: ``python -m bench.machine_snapshots``."""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import shardraft
from shardraft_router import command
from shardraft_router.core.machines.definition import Definition
from shardraft_router.core.machines.trials import TRIALS_MAX

ROUNDS = 3


@dataclass
class Booking:
    customer: str
    price: int
    extras: list[str]


class Office:
    def __init__(self) -> None:
        self.seats: dict[str, Booking] = {}

    @command
    def fill(self, count: int) -> None:
        self.seats = {f"seat-{number}": Booking(f"user{number}@example.org", 25, []) for number in range(count)}

    def snapshot(self) -> dict[str, Any]:
        return {"seats": {seat: vars(booking) for seat, booking in self.seats.items()}}

    def restore(self, data: dict[str, Any]) -> None:
        self.seats = {seat: Booking(**fields) for seat, fields in data["seats"].items()}


def round_trip(office: Office) -> None:
    """Do the least that a checked snapshot needs: the class's two methods, JSON and ``==``."""
    text, restored = json.dumps(office.snapshot()), Office()
    restored.restore(json.loads(text))
    assert (json.dumps(restored.snapshot()), restored.seats) == (text, office.seats)


def cpu_seconds(function: Callable[[], object]) -> float:
    began = time.process_time()
    function()
    return time.process_time() - began


def peak_mebibytes() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / (2**20 if sys.platform == "darwin" else 2**10)


def main(records: int) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        shardraft.open_local(directory, timeout_seconds=60) as store,
        store.machine("office", Office) as office,
    ):
        for _ in range(TRIALS_MAX):  # A trial of the large call would raise the peak memory before the snapshot.
            office.do(Office.fill, 0)
        office.do(Office.fill, records)
        before = peak_mebibytes()
        office.snapshot()
        print(f"peak memory: {before:.0f} MiB before the first snapshot, {peak_mebibytes():.0f} MiB with it")
        save = Definition(Office).snapshots.save

        def encode() -> int:
            return office.query(lambda state: len(save(state)[0]))

        print(f"{records:,} dataclasses, {encode() / 2**20:.0f} MiB; median CPU time of {ROUNDS} rounds")
        steps: list[Callable[[], object]] = [lambda: office.query(round_trip), office.snapshot, encode]
        rounds = [list(map(cpu_seconds, steps)) for _ in range(ROUNDS)]
    own, checked, encoded = map(statistics.median, zip(*rounds, strict=True))
    print(f"the copy that stores the snapshot: {checked:.2f} s, {checked / own:.1f} times a round trip of {own:.2f} s")
    print(f"each other copy: {encoded:.2f} s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=200_000, help="the number of dataclasses (default: 200,000)")
    main(parser.parse_args().records)
