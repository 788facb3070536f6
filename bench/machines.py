"""Compares ``router.machine`` commands with puts and PySyncObj, on three members: ``python -m bench.machines``."""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from pathlib import Path
from typing import NamedTuple

import shardraft
from bench.harness.process import cpu_seconds
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems.pysyncobj import PySyncObj
from shardraft.testing import cluster
from shardraft_router import Bounded, Router, command, open_router
from shardraft_router.core.machines.definition import Definition

KEYS = 1_000
VALUE = "v" * 100
IN_FLIGHT = (1, 256)
ROUNDS = 3
QUERIES = 100_000
LARGE_STATE_KEYS = 90_000


class Table:
    def __init__(self) -> None:
        self.values: dict[str, str] = {}

    @command
    def put(self, key: str, value: str) -> None:
        self.values[key] = value


class Sample(NamedTuple):
    per_second: float
    members_us: float
    client_us: float


async def measure(call: Callable[[str], Awaitable[object]], tasks: int, pids: Sequence[int], seconds: float) -> Sample:
    numbers = count()

    async def work() -> None:
        while time.perf_counter() < began + seconds:
            await call(f"key-{next(numbers) % KEYS}")

    members, client, began = sum(map(cpu_seconds, pids)), time.process_time(), time.perf_counter()
    await asyncio.gather(*[work() for _ in range(tasks)])
    calls, elapsed = next(numbers), time.perf_counter() - began
    members, client = sum(map(cpu_seconds, pids)) - members, time.process_time() - client
    return Sample(calls / elapsed, members / calls * 1e6, client / calls * 1e6)


Rates = dict[str, list[Cell]]
"""The calls per second of each system, for each number of ``IN_FLIGHT``."""


def report(rates: Rates, name: str, tasks: int, samples: list[Sample]) -> Sample:
    median = Sample(*map(statistics.median, zip(*samples, strict=True)))
    rate = Figure.of((each.per_second for each in samples), ",.0f")
    rates.setdefault(name, []).append(rate)
    print(f"{name:28}{tasks:10}{rate!s:>30}{median.members_us:17.1f}{median.client_us:16.1f}", flush=True)
    return median


async def measure_commands(rates: Rates, router: Router, pids: list[int], seconds: float) -> list[str]:
    notes, value = [], VALUE.encode()
    for tasks in IN_FLIGHT:
        puts, commands = [], []
        for _ in range(ROUNDS):
            # The machine is closed during the puts, so that its watch does not add to their cost.
            puts.append(await measure(lambda key: router.put(key.encode(), value), tasks, pids, seconds))
            async with router.machine("table", Table) as table:
                commands.append(await measure(lambda key: table.do(Table.put, key, VALUE), tasks, pids, seconds))
        put = report({}, "shardraft put", tasks, puts)
        ratio = report(rates, "shardraft", tasks, commands).members_us / put.members_us
        notes.append(f"Host CPU per command with {tasks} in flight: {ratio:.2f} puts.")
    return notes


async def measure_local_work(router: Router) -> list[str]:
    async with router.machine("table", Table) as table:
        began, policy = time.process_time(), Bounded(1)
        for _ in range(QUERIES):
            await table.query(lambda state: state.values["key-0"], policy)
        query_us = (time.process_time() - began) / QUERIES * 1e6
    large, definition = Table(), Definition(Table)
    large.values = {f"key-{number}": VALUE for number in range(LARGE_STATE_KEYS)}
    began = time.process_time()
    text, _ = definition.snapshots.save(large)
    saved = time.process_time()
    definition.snapshots.restore(text, True)
    pauses = f"{saved - began:.2f} s to encode, {time.process_time() - saved:.2f} s to decode"
    return [f"CPU per bounded query: {query_us:.1f} us.", f"CPU for a state of {len(text) / 2**20:.0f} MiB: {pauses}."]


async def measure_pysyncobj(rates: Rates, system: PySyncObj, seconds: float) -> None:
    with tempfile.TemporaryDirectory() as directory:
        servers, value = system.start(Path(directory), Cluster(members=3)), VALUE.encode()
        try:
            client = await system.connect(servers)
            for tasks in IN_FLIGHT:
                samples = [
                    await measure(lambda key: client.put(key.encode(), value), tasks, servers.pids, seconds)
                    for _ in range(ROUNDS)
                ]
                report(rates, system.name, tasks, samples)
            await client.close()
        finally:
            servers.stop()


async def main(seconds: float) -> None:
    print(f"shardraft {shardraft.__version__} ({shardraft.build()}), one shard; median of {ROUNDS} x {seconds:g} s")
    print(f"{'':28}{'in flight':>10}{'per second':>30}{'members CPU us':>17}{'client CPU us':>16}")
    rates: Rates = {}
    async with cluster(hosts=3, shards=1) as hosts, open_router(hosts.endpoints) as router:
        await router.put(b"ready", b"")
        notes = await measure_commands(rates, router, list(hosts.pids.values()), seconds)
        notes += await measure_local_work(router)
    notes.append("shardraft: a command is acknowledged once a majority has synced it to disk.")
    peer = PySyncObj("PySyncObj, default settings", sends_at_once=False)
    if missing := peer.missing():
        notes.append(f"Not measured: {missing}.")
    else:
        await measure_pysyncobj(rates, peer, seconds)
        await measure_pysyncobj(rates, PySyncObj("PySyncObj, batching off", sends_at_once=True), seconds)
        notes.append(f"{peer.version()}: {peer.promise_in_full}")
        notes.append("PySyncObj's client is a member, and all three run each command; one shardraft copy does.")
    print("", *notes, sep="\n")
    header = ["system", *(f"{tasks} in flight" for tasks in IN_FLIGHT)]
    save_table("machines", header, [[name, *cells] for name, cells in rates.items()])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3, help="duration of each round (default: 3)")
    asyncio.run(main(parser.parse_args().seconds))
