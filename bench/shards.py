"""What more shards cost: ``python -m bench.shards [--quick] [--rows 8,8-grown] [--json]``.

Each row starts three hosts, either founded with its number of shards or grown to it by splits from one shard. All rows
then get the same calls: puts, adds, puts of expiring keys, and transactions across shards, while a watch on all shards
is open. Keys with a long TTL exist before the splits. A missed goal is printed, but does not fail the run.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

import trio

import shardraft
from bench.harness.launching import StartError
from bench.harness.process import cpu_seconds
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems.shardraft import ShardraftServers
from shardraft.config import Limits, RaftConfig
from shardraft.errors import ShardraftError
from shardraft.requests import StatusReply
from shardraft.shards.splits import SHARDS_MAX
from shardraft_router import Router, Transaction, open_router

ROWS = "8,8-grown,256,256-grown,1024"
CALLS, QUICK_CALLS = 400_000, 20_000
TASKS = 64
KEYS = 50_000
VALUE = bytes(500)
TTL_SECONDS = 20
FLUSH_AGE_MS = 5_000
"""Flushes are six times as frequent as by default, so that a run of a minute has many, and expiry reads stored rows."""
START_SECONDS_MAX = 120
SETTLE_SECONDS = RaftConfig().preferred_after_ms / 1000 + 2
GROWN_RATIO_MAX = 1.2
MEMORY_RATIO_MAX = 2.0
TURN_MS_MAX = 100


class Row(NamedTuple):
    shards: int
    is_grown: bool

    def __str__(self) -> str:
        return f"{self.shards}-grown" if self.is_grown else str(self.shards)


class Result(NamedTuple):
    row: str
    calls_per_second: float
    cpu_us_per_call: float
    """The CPU time of all three hosts."""
    client_cpu_us_per_call: float
    memory_mib: float
    """The peak anonymous resident memory of the largest host. It excludes the mapped state file, which is a cache."""
    turn_cpu_ms: float
    """The longest turn of any host, in CPU time of the main loop's thread (see ``timed_host``)."""
    turn_ms: float
    """The longest turn in elapsed time, which also counts the time for which the machine ran something else."""
    elections: int


class TimedServers(ShardraftServers):
    """Hosts that report their longest turn."""

    def __init__(self, directory: Path, shards: int, slowness: int) -> None:
        raft = RaftConfig()
        self.config += (
            f"[raft]\nheartbeat_ms = {slowness * raft.heartbeat_ms}\n"
            f"election_timeout_ms = {slowness * raft.election_timeout_ms}\n"
            f"[limits]\nflush_age_ms_max = {FLUSH_AGE_MS}\nsilence_ms_max = {slowness * Limits().silence_ms_max}\n"
        )
        super().__init__(directory, Cluster(members=3, shards=shards))

    def program(self, name: str) -> list[str]:
        return [
            sys.executable,
            "-P",
            str(Path(__file__).with_name("timed_host.py")),
            str(self.directory / f"{name}.json"),
        ]

    async def longest_turn_ms(self) -> tuple[float, float]:
        """Return the longest turn of any host since the previous call, in CPU time and in elapsed time."""
        reports = []
        for name in self.names:
            path = self.directory / f"{name}.json"
            path.unlink(missing_ok=True)
            os.kill(self.pid_of(name), signal.SIGUSR1)
            while not path.exists():
                self.check()
                await trio.sleep(0.02)
            reports.append(json.loads(path.read_text()))
        return 1e3 * max(each["cpu_seconds"] for each in reports), 1e3 * max(each["seconds"] for each in reports)

    def memory_mib(self) -> float:
        lines = [line for pid in self.pids for line in Path(f"/proc/{pid}/status").read_text().splitlines()]
        return max(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024

    def cpu_seconds(self) -> float:
        return sum(map(cpu_seconds, self.pids))


@asynccontextmanager
async def started(row: Row, calls: int, slowness: int) -> AsyncIterator[tuple[TimedServers, Router]]:
    """Start the cluster of ``row``, with its leaders spread over the hosts."""
    with tempfile.TemporaryDirectory(prefix="shardraft-bench-") as directory:
        servers = TimedServers(Path(directory), 1 if row.is_grown else row.shards, slowness)
        try:
            with trio.fail_after(START_SECONDS_MAX):
                await servers.wait_until_healthy()
            async with open_router(servers.endpoints, timeout_seconds=60) as router:
                # These keys outlive the run, so the splits divide an expiry index that is not empty.
                await router.put_many({b"lasting/%d" % number: b"" for number in range(calls // 5)}, ttl_seconds=86_400)
                if row.is_grown:
                    await grow(router, row.shards)
                yield servers, router
        finally:
            servers.stop()


async def grow(router: Router, shards: int) -> None:
    """Split the only shard, then its halves, and so on. Give the shards the leaders that a founded cluster has."""
    parents = [shard for power in range(SHARDS_MAX.bit_length()) for shard in range(1, 2**power + 1)]
    for shard in parents[: shards - 1]:
        await router.admin.split(shard)
    for shard in range(1, shards + 1):
        await router.admin.transfer(shard, 1 + (shard - 1) % 3)


async def transfer(source: bytes, target: bytes, transaction: Transaction) -> None:
    balances = await transaction.get_many([source, target])
    transaction.put(source, b"%d" % (int(balances.get(source) or 0) - 1))
    transaction.put(target, b"%d" % (int(balances.get(target) or 0) + 1))


async def make_calls(router: Router, numbers: Iterator[int], random: Random) -> None:
    """Of every 20 calls, 11 are puts, 4 adds, 4 puts of expiring keys, and one is a transaction."""
    for number in numbers:
        kind, key = number % 20, random.randrange(KEYS)
        if kind == 0:
            await router.transact(partial(transfer, b"from/%d" % key, b"to/%d" % random.randrange(KEYS)))
        elif kind <= 4:
            await router.add(b"count/%d" % key)
        elif kind <= 8:
            await router.put(b"cache/%d" % number, VALUE, ttl_seconds=TTL_SECONDS)
        else:
            await router.put(b"watched/%d" % key if number % 100 == 9 else b"key/%d" % key, VALUE)


async def terms_of(router: Router) -> int:
    """Return the sum of all shards' terms, which every election raises."""
    terms: dict[int, int] = {}
    for reply in await router.status():
        if not isinstance(reply, StatusReply):
            raise StartError(f"a host does not report its status: {reply}")
        for shard in reply.shards:
            terms[shard.shard] = max(shard.term, terms.get(shard.shard, 0))
    return sum(terms.values())


async def settled_terms(router: Router) -> int:
    """Return ``terms_of`` once the leaders have stopped moving, as they do to their preferred hosts after a start."""
    with trio.fail_after(START_SECONDS_MAX):
        terms = await terms_of(router)
        while True:
            await trio.sleep(SETTLE_SECONDS)
            former, terms = terms, await terms_of(router)
            if terms == former:
                return terms


async def measure(row: Row, calls: int, slowness: int) -> Result:
    async with started(row, calls, slowness) as (servers, router), router.watch(prefix=b"watched/") as watch:
        peak_mib = 0.0

        async def sample_memory() -> None:
            nonlocal peak_mib
            while True:
                peak_mib = max(peak_mib, servers.memory_mib())
                await trio.sleep(0.25)

        terms = await settled_terms(router)
        await servers.longest_turn_ms()
        began, hosts_began, client_began = time.perf_counter(), servers.cpu_seconds(), time.process_time()
        numbers = iter(range(calls))
        async with trio.open_nursery() as background:
            background.start_soon(sample_memory)
            async with trio.open_nursery() as callers:
                for task in range(TASKS):
                    callers.start_soon(make_calls, router, numbers, Random(task))
                for _ in range(9, calls, 100):
                    await anext(watch)
            seconds, client_seconds = time.perf_counter() - began, time.process_time() - client_began
            # Let every key expire, so that each row does the same work however fast it is.
            with trio.fail_after(TTL_SECONDS + 60):
                await trio.sleep(TTL_SECONDS)
                while await router.get(b"cache/%d" % (calls - calls % 20 - 12)) is not None:
                    await trio.sleep(0.25)
            background.cancel_scope.cancel()
        hosts_us, client_us = 1e6 * (servers.cpu_seconds() - hosts_began) / calls, 1e6 * client_seconds / calls
        turn_cpu_ms, turn_ms = await servers.longest_turn_ms()
        elections = await terms_of(router) - terms
        return Result(str(row), calls / seconds, hosts_us, client_us, peak_mib, turn_cpu_ms, turn_ms, elections)


def combined(rounds: list[Result]) -> Result:
    """Return the medians of one row's rounds. Elections are summed, so that none is hidden."""
    medians = {name: median(getattr(each, name) for each in rounds) for name in Result._fields[1:-1]}
    return Result(row=rounds[0].row, elections=sum(each.elections for each in rounds), **medians)


def summary_row(rounds: list[Result]) -> list[Cell]:
    columns = zip(*[(each.cpu_us_per_call, each.memory_mib, each.turn_cpu_ms) for each in rounds], strict=True)
    shards, is_grown, _ = rounds[0].row.partition("-grown")
    label = f"{int(shards):,}, grown by splits" if is_grown else f"{int(shards):,}"
    return [label, *(Figure.of(column, ",.0f") for column in columns), Figure.of([combined(rounds).elections], "d")]


def goals_of(results: list[Result]) -> dict[str, bool]:
    """Return whether each goal is met. A goal is left out unless its rows were measured."""
    by_row, goals = {each.row: each for each in results}, {}
    for name, result in by_row.items():
        founded = by_row.get(name.removesuffix("-grown"), result)
        if founded is not result:
            cpu, memory = result.cpu_us_per_call / founded.cpu_us_per_call, result.memory_mib / founded.memory_mib
            text = f"{name} takes {cpu:.2f} times the CPU and {memory:.2f} times the memory of {founded.row}"
            goals[f"{text} (at most {GROWN_RATIO_MAX})"] = max(cpu, memory) <= GROWN_RATIO_MAX
        few = by_row.get(name.replace("256", "8"), result)
        if few is not result:
            memory = result.memory_mib / few.memory_mib
            text = f"{name} takes {memory:.2f} times the memory of {few.row} (at most {MEMORY_RATIO_MAX:g})"
            goals[text] = memory <= MEMORY_RATIO_MAX
        if name.startswith("1024"):
            text = f"the longest turn of {name} takes {result.turn_cpu_ms:.0f} ms of CPU (under {TURN_MS_MAX})"
            goals[text] = result.turn_cpu_ms < TURN_MS_MAX
            goals[f"{name} has {result.elections} elections (none)"] = not result.elections
    return goals


def rows_of(text: str) -> list[Row]:
    rows = []
    for name in text.split(","):
        shards = name.strip().removesuffix("-grown")
        if not shards.isdecimal() or not 1 <= int(shards) <= SHARDS_MAX:
            raise argparse.ArgumentTypeError(f"a row is 1 to {SHARDS_MAX} shards, as in 8 or 8-grown, not {name!r}")
        rows.append(Row(int(shards), shards != name.strip()))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description="CPU per call, memory and the longest turn, by the number of shards.")
    parser.add_argument("--rows", type=rows_of, default=ROWS, help="the clusters to measure (default: %(default)s)")
    parser.add_argument("--calls", type=int, help=f"calls per row (default: {CALLS})")
    parser.add_argument("--rounds", type=int, default=1, help="how often to measure each row (default: %(default)s)")
    parser.add_argument("--quick", action="store_true", help=f"make {QUICK_CALLS} calls, too few to fill the caches")
    slowness = "multiply the Raft timeouts by this, for plain Python or a busy machine (default: 1)"
    parser.add_argument("--slowness", type=int, choices=range(1, 21), default=1, metavar="N", help=slowness)
    parser.add_argument("--json", action="store_true", help="print the results as one JSON object")
    arguments = parser.parse_args()
    calls = (QUICK_CALLS if arguments.quick else CALLS) if arguments.calls is None else arguments.calls
    if calls < 100:
        parser.error("--calls must be at least 100, so that every kind of call is made")
    table = sys.stderr if arguments.json else sys.stdout
    print(f"shardraft {shardraft.__version__}, {shardraft.build()}; three hosts, {calls:,} calls", file=table)
    print("    shards  calls/s  hosts' CPU  client's CPU   memory  longest turn (elapsed)  elections", file=table)
    rounds: dict[Row, list[Result]] = {row: [] for row in arguments.rows}
    for row in arguments.rows * arguments.rounds:
        try:
            each = trio.run(measure, row, calls, arguments.slowness)
        except* (StartError, ShardraftError, trio.TooSlowError) as errors:
            sys.exit(f"row {row} could not be measured: {errors.exceptions[0]!r}")
        rounds[row].append(each)
        costs = f"{each.cpu_us_per_call:9.0f} us{each.client_cpu_us_per_call:11.0f} us{each.memory_mib:5.0f} MiB"
        turns = f"{each.turn_cpu_ms:11.0f} ms{each.turn_ms:7.0f} ms{each.elections:11}"
        print(f"{each.row:>10}{each.calls_per_second:9,.0f}{costs}{turns}", file=table, flush=True)
    header = ["shards", "µs of CPU per call", "MiB of memory", "longest turn, ms of CPU", "elections"]
    save_table("shards", header, [summary_row(each) for each in rounds.values()])
    results = [combined(each) for each in rounds.values()]
    goals = goals_of(results)
    for goal, is_met in goals.items():
        print(f"{'met' if is_met else 'MISSED'}: {goal}", file=table)
    if arguments.json:
        rows = [each._asdict() for each in results]
        run = {"build": shardraft.build(), "calls": calls, "slowness": arguments.slowness}
        print(json.dumps(run | {"rows": rows, "goals": goals}, indent=2))


if __name__ == "__main__":
    main()
