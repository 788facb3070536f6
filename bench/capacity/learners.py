"""Measures where reads go in a tree of learners, what they cost the voters, and what added learners give.

    python -m bench.capacity.learners [--quick] [--learners 8] [--only regions shardraft]

In "shardraft", routers rotate among their replicas. In "prefer", callers are assigned evenly to the replicas. "etcd"
and "redis" are measured in both ways, and all take turns in each round. etcd 3.5 allows only one learner, so its
replicas are voting members. In the control, all callers are assigned to one replica of the larger cluster. The quotas
are those of control groups, which usually need root. Without them, the program stops and continues the servers with
signals. Use an otherwise idle Linux machine.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.capacity import callers, clients, regions
from bench.capacity.callers import DATA, SLOW_FACTOR, TIMEOUT_SECONDS, Deployment, Setup, Throttle, Workload
from bench.capacity.report import ONE_SLOW, Report, parser_for
from bench.harness.cpu_quota import can_use_cgroups, cgroup_quotas, cpu_quota
from bench.harness.launching import LOOPBACK, Processes
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems.etcd import Etcd, EtcdServers, etcd_version
from bench.systems.redis import Redis, RedisServers
from shardraft.testing import cluster
from shardraft_router import open_router

SYSTEMS = ("shardraft", "prefer", "etcd", "redis")
TREES = ((16,), (4, 1), (2, 4, 10))
"""The shapes of tree whose spread of reads is measured, as the number of learners in each tier."""


async def start_shardraft(stack: ExitStack, replicas: int) -> Deployment:
    running = await asyncio.to_thread(stack.enter_context, cluster(hosts=1, shards=8, learners=replicas))
    async with open_router(running.endpoint) as router:
        await router.put_many(DATA)
    members = sorted(running.pids)
    voter, *learners = map(running.endpoint_of, members)
    return Deployment(learners, [running.pids[each] for each in members], voter)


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


class Column(NamedTuple):
    """A system, and the way in which its callers choose replicas."""

    label: str
    start: Callable[[ExitStack, int], Awaitable[Deployment]]
    assigned: Workload
    """Reads from one replica. The control always uses it."""
    rotating: Workload | None = None
    """Reads from all replicas. If it is None, each caller is assigned to one."""


def columns_of(system: str) -> list[Column]:
    if system == "shardraft":
        return [Column("shardraft", start_shardraft, callers.preferred_stale_reads, callers.stale_reads)]
    if system == "prefer":
        return [Column("with prefer", start_shardraft, callers.preferred_stale_reads)]
    if system == "etcd":
        column, rotating = Column(f"etcd {etcd_version()}", start_etcd, callers.etcd_reads), callers.rotating_etcd_reads
    else:
        column, rotating = Column("Redis", start_redis, callers.redis_reads), callers.rotating_redis_reads
    return [column._replace(label=f"{column.label}, rotating", rotating=rotating), column]


def setups_of(column: Column, clusters: Sequence[Deployment], few: int, throttle: Throttle) -> dict[str, Setup]:
    small, larger, uneven = clusters
    size, reads = len(larger.endpoints), column.rotating or column.assigned
    many = few * size
    control = Setup(larger._replace(endpoints=larger.endpoints[-1:]), column.assigned, many, throttle)
    if column.rotating is not None:
        larger, uneven = (each._replace(endpoints=[",".join(each.endpoints)]) for each in (larger, uneven))
    return {
        f"1 replica, {few} callers": Setup(small, reads, few, throttle),
        f"1 replica, {many} callers": Setup(small, reads, many, throttle),
        f"{size} replicas, {many} callers": Setup(larger, reads, many, throttle),
        f"{size} replicas, {many} callers at one": control,
        f"{size} replicas, {many} callers, {ONE_SLOW}": Setup(uneven, reads, many, throttle, uneven.pids[-1]),
    }


def interleave(table: Mapping[str, Mapping[str, Setup]]) -> dict[tuple[str, str], Setup]:
    """Return the setups by column and row, row after row, so that all columns see the machine at the same speed."""
    return {(column, row): table[column][row] for row in next(iter(table.values())) for column in table}


async def measure_gains(report: Report, columns: list[Column], throttle: Throttle, options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        # The slow replica has its own cluster, because routers would still avoid it in the next setup.
        clusters = {
            start: [await start(stack, replicas) for replicas in (1, options.learners, options.learners)]
            for start in dict.fromkeys(column.start for column in columns)
        }
        table = {each.label: setups_of(each, clusters[each.start], options.callers, throttle) for each in columns}
        setups = interleave(table)
        pipes = stack.enter_context(callers.start_callers(options.callers * options.learners))
        await asyncio.sleep(1)  # The last write must reach all replicas.
        callers.compare(setups, pipes, share=1, seconds=0.5, rounds=1)  # New routers first probe the replicas.
        results = callers.compare(setups, pipes, options.cpu_percent / 100, options.seconds, options.rounds)
    for column, rows in table.items():
        report.add(column, {row: results[column, row] for row in rows})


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
    parser = parser_for(__doc__, ["regions", "spread", "readers", *SYSTEMS])
    size = "the replicas of the larger cluster (default: 4)"
    parser.add_argument("--learners", type=int, choices=range(2, 17), default=4, metavar="N", help=size)
    options = parser.parse_args(arguments)
    await measure_routing(options.only, options.rounds * options.seconds, options.out)
    has_cgroups = can_use_cgroups(options.cpu_percent / 100 / SLOW_FACTOR)
    throttle, name = (cgroup_quotas, "cgroup quotas") if has_cgroups else (cpu_quota, "stop signals")
    report = Report("learners", f"{options.learners} replicas over 1", options.learners, options.out, name)
    missing = {"etcd": Etcd().missing(), "redis": Redis().missing()}
    columns: list[Column] = []
    for system in [each for each in SYSTEMS if each in options.only]:
        if missing.get(system):
            print(f"{system} is skipped: {missing[system]}")
        else:
            columns += columns_of(system)
    if columns:
        await measure_gains(report, columns, throttle, options)
    report.save()


if __name__ == "__main__":
    asyncio.run(main())
