"""How long a split pauses the writes of its shard: ``python -m bench.split_pause [--keys 100000,1000000]``.

Three hosts hold one shard. Writers continuously put keys across its range, so the slowest put bounds the pause.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import NamedTuple

import trio

import shardraft
from shardraft.admin.procedure import Progress
from shardraft.testing import cluster
from shardraft_router import Router, open_router

GOAL_SECONDS = 0.5
WRITERS = 32
VALUE = bytes(100)
FILL_KEYS = 10_000
AROUND_SECONDS = 2.0
"""Writes are measured for this long before the split, and after it."""


class Round(NamedTuple):
    """The results of one split, in seconds."""

    usual: float
    """Latency of the slowest put before the split."""
    search: float
    """Time to find the split point."""
    split: float
    """Duration of the split itself."""
    pause: float
    """Latency of the slowest put from the start of the search until ``AROUND_SECONDS`` after the split."""


async def measure(router: Router, keys: int) -> Round:
    for first in range(0, keys, FILL_KEYS):
        await router.put_many({b"key/%d" % number: VALUE for number in range(first, min(keys, first + FILL_KEYS))})
    slowest, is_over = 0.0, False
    progress_times: list[float] = []

    async def write(writer: int) -> None:
        nonlocal slowest
        while not is_over:
            began = time.perf_counter()
            await router.put(b"key/%d" % writer, VALUE)
            slowest = max(slowest, time.perf_counter() - began)

    def record_progress(_: Progress) -> None:
        progress_times.append(time.perf_counter())

    async with trio.open_nursery() as nursery:
        for writer in range(WRITERS):
            nursery.start_soon(write, writer)
        await trio.sleep(AROUND_SECONDS)
        usual, slowest = slowest, 0.0
        await router.admin.split(1, on_progress=record_progress)
        ended = time.perf_counter()
        await trio.sleep(AROUND_SECONDS)
        is_over = True
    searching, splitting = progress_times[:2]
    return Round(usual, splitting - searching, ended - splitting, slowest)


async def run(sizes: list[int], rounds: int) -> bool:
    """Measure and print each shard size. Returns whether every pause was shorter than ``GOAL_SECONDS``."""
    print(f"shardraft {shardraft.__version__}, {shardraft.build()}")
    print("     keys  slowest put before  finding the middle     split  longest pause")
    worst = 0.0
    for keys in sizes:
        for _ in range(rounds):
            async with cluster(shards=1) as hosts, open_router(hosts.endpoints, timeout_seconds=60) as router:
                each = await measure(router, keys)
            line = f"{keys:9,}{each.usual * 1e3:17.0f} ms{each.search:18.2f} s{each.split:8.2f} s"
            print(f"{line}{each.pause * 1e3:12.0f} ms", flush=True)
            worst = max(worst, each.pause)
    print(f"goal of {GOAL_SECONDS * 1e3:.0f} ms: {'met' if worst < GOAL_SECONDS else 'missed'}")
    return worst < GOAL_SECONDS


def main() -> None:
    parser = argparse.ArgumentParser(description="How long a split pauses the writes of its shard.")
    parser.add_argument("--keys", default="100000,1000000", help="sizes of the shard (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="new clusters for each size (default: %(default)s)")
    arguments = parser.parse_args()
    sys.exit(0 if trio.run(run, [int(each) for each in arguments.keys.split(",")], arguments.rounds) else 1)


if __name__ == "__main__":
    main()
