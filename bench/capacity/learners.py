"""Measures where reads go in a tree of learners and what they cost the voters, and estimates the read capacity.

    python -m bench.capacity.learners [--quick] [--learners 8] [--only regions shardraft]

Routers find the learners themselves. The clients of etcd and Redis are assigned evenly to the servers, which is their
best case. etcd 3.5 allows only one learner, so its replicas are voting members. Use an otherwise idle Linux machine.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from contextlib import ExitStack
from pathlib import Path

from bench.capacity import callers, clients, regions
from bench.capacity.callers import DATA, TIMEOUT_SECONDS, Deployment
from bench.capacity.report import Report, parser_for, rounds_and_seconds
from bench.harness.launching import LOOPBACK, Processes
from bench.harness.rows import Cluster
from bench.systems.etcd import Etcd, EtcdServers, etcd_version
from bench.systems.redis import Redis, RedisServers
from shardraft.testing import cluster
from shardraft_router import open_router

CALLERS_PER_REPLICA = 8
TREES = ((16,), (4, 1), (2, 4, 10))
"""The shapes of tree whose spread of reads is measured, as the number of learners in each tier."""


async def start_shardraft(stack: ExitStack, replicas: int) -> Deployment:
    running = await asyncio.to_thread(stack.enter_context, cluster(hosts=1, shards=8, learners=replicas))
    async with open_router(running.endpoint) as router:
        await router.put_many(DATA)
    return Deployment([running.endpoint], list(running.pids.values()))


async def start_etcd(stack: ExitStack, replicas: int) -> Deployment:
    servers = EtcdServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster(members=replicas))
    await _fill(stack, Etcd(), servers)
    return Deployment(servers.endpoints, servers.pids)


async def start_redis(stack: ExitStack, replicas: int) -> Deployment:
    servers = RedisServers(Path(stack.enter_context(tempfile.TemporaryDirectory())), Cluster(members=1 + replicas))
    await _fill(stack, Redis(), servers)
    return Deployment([f"{LOOPBACK}:{port}" for port in servers.ports[1:]], servers.pids)


async def _fill(stack: ExitStack, system: Etcd | Redis, servers: Processes) -> None:
    for name in servers.names:
        stack.callback(servers.kill, name)
    async with asyncio.timeout(TIMEOUT_SECONDS):
        client = await system.connect(servers)
        await client.put_batch(list(DATA.items()))
        await client.close()


SYSTEMS = {
    "shardraft": ("shardraft, `Stale()`", start_shardraft, callers.stale_reads),
    "etcd": ("etcd, serializable", start_etcd, callers.etcd_reads),
    "redis": ("Redis", start_redis, callers.redis_reads),
}


async def measure_gains(report: Report, system: str, options: argparse.Namespace) -> None:
    label, start, workload = SYSTEMS[system]
    if system == "etcd":
        print(f"etcd {etcd_version()}")
    with ExitStack() as outer:
        reference: list[Deployment] = []
        for size in sorted(options.learners):
            while size > 1 and len(reference) < size:
                reference.append(await start(outer, 1))
            with ExitStack() as stack:
                clusters = [await start(stack, size), *reference]
                await asyncio.sleep(1)  # The last write must reach all replicas.
                pipes = stack.enter_context(callers.start_callers(CALLERS_PER_REPLICA * size))
                report.add_gain(label, size, callers.compare(workload, clusters, pipes, *rounds_and_seconds(options)))


async def measure_routing(report: Report, rows: list[str], seconds: float) -> None:
    if "regions" in rows:
        shares = await asyncio.gather(*[regions.local_shares(each, 2 * seconds) for each in regions.ROUND_TRIPS_MS])
        for round_trips_ms, (near, from_memory) in zip(regions.ROUND_TRIPS_MS.values(), shares, strict=True):
            where = f"{round_trips_ms['America']} ms from the leader"
            report.add_figure(f"reads answered in the client's region, {where}", 100 * near, "%", "95")
            report.add_figure(f"reads from memory of an in-memory replica, {where}", 100 * from_memory, "%", "95")
    if "spread" in rows:
        for tiers in TREES:
            share = await clients.busiest_share(tiers, 64, seconds)
            report.add_figure(f"the busiest of {' + '.join(map(str, tiers))} learners", share, "times its share", "2")
    if "readers" in rows:
        idle, loaded = await clients.reader_cost(300, 2 * seconds)
        report.add_figure("the voters' CPU with 300 `Stale()` readers at four learners", 100 * loaded, "% of a core")
        report.add_figure("the same against idle voters", loaded / idle, "times", "2")


async def main(arguments: list[str] | None = None) -> None:
    parser = parser_for(__doc__, ["regions", "spread", "readers", *SYSTEMS])
    sizes = "the numbers of replicas whose capacity is measured (default: 1 2 4 8)"
    parser.add_argument(
        "--learners", type=int, nargs="+", choices=range(1, 17), default=[1, 2, 4, 8], metavar="N", help=sizes
    )
    options = parser.parse_args(arguments)
    report = Report("learners", options.out)
    await measure_routing(report, options.only, 5 * rounds_and_seconds(options)[1])
    missing = {"etcd": Etcd().missing(), "redis": Redis().missing()}
    for system in [each for each in SYSTEMS if each in options.only]:
        if missing.get(system):
            print(f"{system} is skipped: {missing[system]}")
        else:
            await measure_gains(report, system, options)
    report.finish()
    several = sorted(size for size in options.learners if size > 1)
    header = ["system", "reads per CPU second of one replica", *(f"gain of {size}" for size in several)]
    report.save_gains("learners", header, several, capacity_at=1)
    report.save_figures("read-routing", "with default settings")


if __name__ == "__main__":
    asyncio.run(main())
