"""Compares shardraft with etcd while every sync of every server is delayed: ``python -m bench.slow_disks``.

Both have three members and their default timeouts. They start on fast disks, which then become slow together. The
clients are blocking processes, and the rounds alternate between the systems. Needs Linux 5.19, a C compiler and etcd.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, NamedTuple

from bench.harness.launching import StartError
from bench.harness.plan import WORKERS
from bench.harness.rows import Cluster, Kind, Row
from bench.harness.saved import Cell, Figure, save_table
from bench.harness.workers import check_results, run_all, start_workers
from bench.systems.etcd import Etcd, EtcdServers, etcd_version
from bench.systems.shardraft import Shardraft, ShardraftServers
from bench.systems.slow_sync import SlowDisk

TABLES: Final = {"network-disks": (2.0, 10.0), "degraded-disks": (700.0, 2_000.0)}
"""The milliseconds that are added to each sync, for each table."""
WORKLOADS: Final = {
    "put": ("put", 1, 0),
    "many-puts": ("put", WORKERS, 0),
    "get": ("get", 1, 0),
    "lock": ("lock", 1, 0),
    "transfer": ("bank", 1, 0),
    "transfer-beside-writers": ("bank", 1, 16),
}
"""The mix, the number of measured client processes, and the number of other processes that put meanwhile."""
ROUND_SECONDS_MIN: Final = 1.0
SYNCS_PER_ROUND: Final = 3
"""A round lasts at least as long as this many syncs, and then until its last call has ended."""
WAIT_SECONDS_MAX: Final = 90.0


class Contestant(NamedTuple):
    system: Shardraft | Etcd
    servers: ShardraftServers | EtcdServers


class Workers:
    """The client processes of one system in one row, and the rates of their rounds.

    ``writers`` only keep the logs busy, so their calls are not counted.
    """

    def __init__(self, contestant: Contestant, pipes: list[Connection], writers: list[Connection]) -> None:
        self._contestant, self._pipes, self._writers = contestant, pipes, writers
        self.rates: list[float] = []
        self.has_failed = False

    async def run(self, seconds: float) -> float:
        """Run one round, and return its calls per second. After a failed call, the system makes no further round."""
        if self.has_failed:
            return 0
        began_ns = time.monotonic_ns()
        try:
            async with asyncio.timeout(seconds + WAIT_SECONDS_MAX):
                reports = await run_all(self._pipes + self._writers, began_ns + round(1e9 * seconds))
        except (RuntimeError, TimeoutError) as error:
            print(f"{self._contestant.system.name}: {str(error) or 'a call did not end'}", flush=True)
            self.has_failed = True
            return 0
        calls = sum(len(each.latencies_ns) for each in reports[: len(self._pipes)])
        return 1e9 * calls / (time.monotonic_ns() - began_ns)

    async def verify(self, row: Row) -> None:
        """Exit if a result was wrong. A failed call has an unknown outcome, so its row cannot be checked."""
        if self.has_failed:
            return
        system, servers = self._contestant
        client = await system.connect(servers)
        try:
            checked, wrong = await check_results(client, row, await run_all(self._pipes, None))
        finally:
            await client.close()
        if wrong:
            raise SystemExit(f"error: {wrong} of {checked} results of {system.name} are wrong, in {row.workload}")

    @property
    def cell(self) -> Cell:
        if self.has_failed:
            return "calls fail"
        return Figure.of(self.rates, ",.0f" if min(self.rates) >= 10 else ".2f")


async def measure(
    contestants: list[Contestant], disk: SlowDisk, row: Row, writers: int, delay_ms: float, rounds: int
) -> list[Cell]:
    """Return the rates of both systems, and their ratio."""
    background = Row(key="writers", kind=Kind.WORKERS, mix="put", in_flight=writers)
    with ExitStack() as stack:
        groups = []
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            for each in contestants:
                await each.servers.wait_until_healthy()
                connect = await each.system.blocking_client(each.servers)
                pipes = stack.enter_context(start_workers(connect, row))
                writer_pipes = stack.enter_context(start_workers(connect, background))
                await run_all(pipes + writer_pipes, 0)  # Returns when all are connected.
                groups.append(Workers(each, pipes, writer_pipes))
        disk.set_delay(delay_ms)
        for workers in groups:
            await workers.run(0.2)  # The first calls open sessions and connections.
        for number in range(rounds):
            for workers in reversed(groups) if number % 2 else groups:
                workers.rates.append(await workers.run(max(ROUND_SECONDS_MIN, SYNCS_PER_ROUND * delay_ms / 1000)))
        disk.set_delay(0)
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            for workers in groups:
                await workers.verify(row)
    ours, etcd = groups
    return [ours.cell, etcd.cell, "" if ours.has_failed or etcd.has_failed else Figure.ratio(ours.rates, etcd.rates)]


async def compare(directory: Path, names: list[str], workloads: list[str], rounds: int) -> None:
    disk = SlowDisk(directory)
    with ExitStack() as stack:
        ours = ShardraftServers(directory / "shardraft", Cluster(), disk.wrapper)
        stack.callback(ours.stop)
        etcd = EtcdServers(directory / "etcd", Cluster(), disk.wrapper)
        stack.callback(etcd.stop)
        stack.callback(disk.set_delay, 0)
        contestants = [Contestant(Shardraft("shardraft", "asyncio"), ours), Contestant(Etcd(), etcd)]
        for name in names:
            rows: list[list[Cell]] = []
            for delay_ms in TABLES[name]:
                for workload in workloads:
                    mix, processes, writers = WORKLOADS[workload]
                    row = Row(key=f"{workload}-{delay_ms:g}", kind=Kind.WORKERS, mix=mix, in_flight=processes)
                    delay = f"{delay_ms:g} ms" if delay_ms < 100 else f"{delay_ms / 1000:g} s"
                    title = f"{delay}: {row.workload}" + (f", beside {writers} writers" if writers else "")
                    rows.append([title, *await measure(contestants, disk, row, writers, delay_ms, rounds)])
                    print(*rows[-1], sep=" | ", flush=True)
            if workloads == list(WORKLOADS):
                save_table(name, ["added delay: workload", "shardraft", f"etcd {etcd_version()}", "ratio"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    tables = "network-disks adds 2 and 10 ms, in two minutes; degraded-disks adds 0.7 and 2 s, in six (default: both)"
    parser.add_argument("--only", choices=TABLES, help=tables)
    parser.add_argument("--workload", choices=WORKLOADS, help="measure only this workload, and save no table")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=3, metavar="N", help="default: 3")
    options = parser.parse_args()
    if missing := Etcd().missing():
        raise SystemExit(f"error: {missing}; run make bench-deps")
    names = [options.only] if options.only else list(TABLES)
    workloads = [options.workload] if options.workload else list(WORKLOADS)
    with tempfile.TemporaryDirectory() as directory:
        try:
            asyncio.run(compare(Path(directory), names, workloads, options.rounds))
        except (StartError, TimeoutError) as error:
            raise SystemExit(f"error: {str(error) or 'a cluster on fast disks did not become ready'}") from None


if __name__ == "__main__":
    main()
