"""Measures where reads go in a tree of learners, what they cost the voters, and what added learners give.

    python -m bench.capacity.learners [--quick] [--learners 8] [--only regions shardraft]

Routers find the learners themselves. The clients of etcd and Redis are assigned evenly to the servers, which is their
best case. etcd 3.5 allows only one learner, so its replicas are voting members. In the control, all callers read
at one replica of the larger cluster. Use an otherwise idle Linux machine.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench.capacity import callers, clients, regions
from bench.capacity.callers import DATA, TIMEOUT_SECONDS, Deployment, Setup
from bench.capacity.report import Report, parser_for
from bench.harness.launching import LOOPBACK, Processes
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems.etcd import Etcd, EtcdServers, etcd_version
from bench.systems.redis import Redis, RedisServers
from shardraft.testing import cluster
from shardraft_router import open_router

TREES = ((16,), (4, 1), (2, 4, 10))
"""The shapes of tree whose spread of reads is measured, as the number of learners in each tier."""


async def start_shardraft(stack: ExitStack, replicas: int) -> tuple[Deployment, str]:
    running = await asyncio.to_thread(stack.enter_context, cluster(hosts=1, shards=8, learners=replicas))
    async with open_router(running.endpoint) as router:
        await router.put_many(DATA)
    return Deployment([running.endpoint], list(running.pids.values())), running.endpoint_of(max(running.pids))


async def start_etcd(stack: ExitStack, replicas: int) -> tuple[Deployment, str]:
    servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster(members=replicas))
    await _fill(stack, Etcd(), servers)
    return Deployment(servers.endpoints, servers.pids), servers.endpoints[-1]


async def start_redis(stack: ExitStack, replicas: int) -> tuple[Deployment, str]:
    servers = RedisServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster(members=1 + replicas))
    await _fill(stack, Redis(), servers)
    endpoints = [f"{LOOPBACK}:{port}" for port in servers.ports[1:]]
    return Deployment(endpoints, servers.pids), endpoints[-1]


async def _fill(stack: ExitStack, system: Etcd | Redis, servers: Processes) -> None:
    for name in servers.names:
        stack.callback(servers.kill, name)
    async with asyncio.timeout(TIMEOUT_SECONDS):
        client = await system.connect(servers)
        await client.put_batch(list(DATA.items()))
        await client.close()


SYSTEMS = {
    "shardraft": (start_shardraft, callers.stale_reads, callers.pinned_stale_reads),
    "etcd": (start_etcd, callers.etcd_reads, callers.etcd_reads),
    "redis": (start_redis, callers.redis_reads, callers.redis_reads),
}
"""The function that starts a cluster and also returns one replica's address, the workload, and that of the control."""


async def measure_gains(report: Report, system: str, options: argparse.Namespace) -> None:
    start, reads, pinned_reads = SYSTEMS[system]
    size, many = options.learners, options.callers * options.learners
    with ExitStack() as stack:
        small, _ = await start(stack, 1)
        larger, one_replica = await start(stack, size)
        control = Deployment([one_replica], larger.pids)
        setups = {
            f"1 replica, {options.callers} callers": Setup(small, reads, options.callers),
            f"1 replica, {many} callers": Setup(small, reads, many),
            f"{size} replicas, {many} callers": Setup(larger, reads, many),
            f"{size} replicas, {many} callers at one": Setup(control, pinned_reads, many),
        }
        pipes = stack.enter_context(callers.start_callers(many))
        await asyncio.sleep(clients.SETTLE_SECONDS)  # The last write must reach all replicas.
        if system == "shardraft":  # New routers read at the voter until they have chosen their learners.
            for each in (small, larger):
                callers.measure(Setup(each, reads, many), pipes, 1, clients.SETTLE_SECONDS)
        label = f"etcd {etcd_version()}" if system == "etcd" else "Redis" if system == "redis" else system
        report.add(label, callers.compare(setups, pipes, options.cpu_percent / 100, options.seconds, options.rounds))


async def measure_routing(parts: list[str], seconds: float, out: Path) -> None:
    rows: list[list[Cell]] = []

    def add(label: str, value: float, unit: str) -> None:
        rows.append([label, Figure.of([value], ".3g", unit)])
        print(*rows[-1], sep=": ", flush=True)

    if "regions" in parts:
        shares = await asyncio.gather(*[regions.local_shares(each, 2 * seconds) for each in regions.ROUND_TRIPS_MS])
        for round_trips_ms, (near, from_memory) in zip(regions.ROUND_TRIPS_MS.values(), shares, strict=True):
            where = f"{round_trips_ms['America']} ms from the leader"
            add(f"reads answered in the client's region, {where}", 100 * near, "%")
            add(f"reads from memory of an in-memory replica, {where}", 100 * from_memory, "%")
    if "spread" in parts:
        for tiers in TREES:
            share = await clients.busiest_share(tiers, 64, seconds)
            add(f"the busiest of {' + '.join(map(str, tiers))} learners", share, "times its share")
    if "readers" in parts:
        idle, loaded = await clients.reader_cost(300, 2 * seconds)
        add("the voters' CPU with 300 `Stale()` readers at four learners", 100 * loaded, "% of a core")
        add("the same against idle voters", loaded / idle, "times")
    save_table("read-routing", ["with default settings", "measured"], rows, out)


async def main(arguments: list[str] | None = None) -> None:
    parser = parser_for(__doc__, ["regions", "spread", "readers", *SYSTEMS], cpu_percent=4)
    size = "the replicas of the larger cluster (default: 4)"
    parser.add_argument("--learners", type=int, choices=range(2, 17), default=4, metavar="N", help=size)
    options = parser.parse_args(arguments)
    await measure_routing(options.only, options.rounds * options.seconds, options.out)
    report = Report("learners", f"{options.learners} replicas over 1", options.learners, options.out)
    missing = {"etcd": Etcd().missing(), "redis": Redis().missing()}
    for system in [each for each in SYSTEMS if each in options.only]:
        if missing.get(system):
            print(f"{system} is skipped: {missing[system]}")
        else:
            await measure_gains(report, system, options)
    report.save()


if __name__ == "__main__":
    asyncio.run(main())
