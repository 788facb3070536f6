"""Measures one blocking caller at three hosts with one shard and with eight, and at etcd, without a CPU quota."""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.harness.rows import Cluster, Kind, Row
from bench.harness.saved import Cell, Figure, save_table
from bench.harness.workers import run_all, start_workers
from bench.slow_disks import WAIT_SECONDS_MAX, Contestant, Workers
from bench.systems.etcd import Etcd, EtcdServers, etcd_version
from bench.systems.shardraft import Shardraft, ShardraftServers

MIXES: Final = {"put": "put", "get": "get", "bank": "transfer"}


async def measure(contestants: list[Contestant], mix: str, rounds: int, seconds: float) -> list[Cell]:
    """Return the rate of each contestant, and the ratio of the first to the last."""
    row = Row(key=mix, kind=Kind.WORKERS, mix=mix)
    with ExitStack() as stack:
        callers = []
        for each in contestants:
            await asyncio.wait_for(each.servers.wait_until_healthy(), WAIT_SECONDS_MAX)
            pipes = stack.enter_context(start_workers(await each.system.blocking_client(each.servers), row))
            await run_all(pipes, 0)  # Returns when the caller is connected.
            callers.append(Workers(each, pipes, []))
            await callers[-1].run(seconds)  # The first calls open sessions and connections.
        for number in range(rounds):
            for caller in reversed(callers) if number % 2 else callers:
                caller.rates.append(await caller.run(seconds))
        for caller in callers:
            if caller.has_failed:
                raise SystemExit(f"error: a call failed in {row.workload}")
            await caller.verify(row)
    return [*(each.cell for each in callers), Figure.ratio(callers[0].rates, callers[-1].rates)]


async def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.lone_caller", description=__doc__)
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=7, metavar="N", help="default: 7")
    parser.add_argument("--seconds", type=float, default=0.3, help="the length of a round (default: 0.3)")
    options = parser.parse_args()
    if missing := Etcd().missing():
        raise SystemExit(f"error: {missing}; run make bench-deps")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        contestants = []
        for shards in (1, 8):
            servers = ShardraftServers(Path(directory, str(shards)), Cluster(shards=shards))
            stack.callback(servers.stop)
            contestants.append(Contestant(Shardraft("shardraft", "asyncio"), servers))
        etcd = EtcdServers(Path(directory, "etcd"), Cluster())
        stack.callback(etcd.stop)
        contestants.append(Contestant(Etcd(), etcd))
        rows: list[list[Cell]] = [
            [label, *await measure(contestants, mix, options.rounds, options.seconds)] for mix, label in MIXES.items()
        ]
    header = ["calls per second", "1 shard", "8 shards", f"etcd {etcd_version()}", "ratio of 1 shard to etcd"]
    save_table("lone-caller", header, rows)


if __name__ == "__main__":
    asyncio.run(main())
