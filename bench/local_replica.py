"""Compares reads from ``router.open_replica`` with a redis-py ``get`` on loopback: ``python -m bench.local_replica``.

Each figure is the median of several rounds of sequential reads of random keys, including the loop around them.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from random import Random
from typing import Any

from bench.harness.launching import LOOPBACK, find_program, free_ports
from bench.harness.saved import Cell, Figure, save_table
from bench.harness.spread import spread
from bench.systems.redis import Redis
from shardraft.testing import cluster
from shardraft_router import blocking, open_router

PREFIX = b"flags/"
VALUE = bytes(100)
ROUNDS = 9
LOCAL_READS = 200_000
SLOW_READS = 2_000
COLUMNS = ("blocking `get`", "asyncio `get`", "blocking `read`", "redis-py `get`")


def sample(keys: int, reads: int) -> list[bytes]:
    return [PREFIX + b"%d" % number for number in Random(1).choices(range(keys), k=reads)]


def microseconds_per_read(read: Callable[[bytes], object], keys: list[bytes]) -> list[float]:
    rounds = []
    for _ in range(ROUNDS):
        began = time.perf_counter()
        for key in keys:
            read(key)
        rounds.append(time.perf_counter() - began)
    return [seconds / len(keys) * 1e6 for seconds in rounds]


async def measure_async(endpoints: list[str], keys: list[bytes]) -> list[float]:
    rounds = []
    async with open_router(endpoints, timeout_seconds=60) as router, router.open_replica(PREFIX) as replica:
        for _ in range(ROUNDS):
            began = time.perf_counter()
            for key in keys:
                await replica.get(key)
            rounds.append(time.perf_counter() - began)
    return [seconds / len(keys) * 1e6 for seconds in rounds]


def measure_redis(items: dict[bytes, bytes]) -> list[float]:
    import redis

    (port,) = free_ports(1)
    command = [str(find_program("redis-server")), "--port", str(port), "--bind", LOOPBACK, "--save", ""]
    with (
        tempfile.TemporaryDirectory() as directory,
        subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as server,
    ):
        try:
            if not any("Ready to accept" in line for line in server.stdout or ()):
                raise SystemExit("redis-server did not start")
            client: Any = redis.Redis(LOOPBACK, port)
            client.mset(items)
            return microseconds_per_read(client.get, sample(len(items), SLOW_READS))
        finally:
            server.terminate()


def compare(count: int) -> list[Cell]:
    """Measure replicas of ``count`` keys, and return their row of the table."""
    items = {PREFIX + b"%d" % number: VALUE for number in range(count)}
    keys, results = sample(count, LOCAL_READS), {"redis-py `get`": measure_redis(items)}
    with cluster(hosts=3, shards=4) as hosts, blocking.open_router(hosts.endpoints, timeout_seconds=60) as router:
        router.put_many(items)
        began = time.perf_counter()
        with router.open_replica(PREFIX) as replica:
            print(
                f"{count:,} keys: opened in {time.perf_counter() - began:.2f} s, {replica.size_bytes / 2**20:.1f} MiB"
            )
            assert replica.get_all() == items
            results["blocking `get`"] = microseconds_per_read(replica.get, keys)
            results["blocking `read`"] = microseconds_per_read(replica.read, keys[:SLOW_READS])
        results["asyncio `get`"] = asyncio.run(measure_async(hosts.endpoints, keys))
    for name, microseconds in results.items():
        speedup = statistics.median(results["redis-py `get`"]) / statistics.median(microseconds)
        print(f"  {name:24}{spread(microseconds, '.2f'):>28} us {speedup:6.0f}x")
    return [f"{count:,}", *(Figure.of(results[name], ".2f") for name in COLUMNS)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000, 100_000], help="replica sizes to measure")
    counts = parser.parse_args().keys
    if missing := Redis().missing():
        raise SystemExit(missing)
    print(f"{Redis().version()}. Redis returns the current value; the replica's may be up to one second old.")
    save_table("local-caches", ["keys", *COLUMNS], [compare(count) for count in counts])


if __name__ == "__main__":
    main()
