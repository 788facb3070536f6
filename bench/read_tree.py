"""Measures replication delay at each tier of learners, compared with an etcd learner and chained Redis replicas.

    python -m bench.read_tree

A write is *visible* when a read returns it, counted from its acknowledgement. Reads are issued back to back, so this
delay includes one read through the system's Python client, which is also shown. A separate process generates the load.

shardraft's first tier replicates from the leader, like the replicas of etcd and Redis; in the "follower" rows it
replicates from a follower. The systems are measured in alternation. Finally, parents are killed or paused in a tree of
twelve learners, to measure the recovery time.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import multiprocessing
import os
import random
import signal
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from statistics import median
from typing import Any

import attrs

from bench.harness.launching import LOOPBACK, StartError
from bench.harness.rows import Cluster
from bench.harness.saved import Cell, Figure, save_table
from bench.systems import etcd_messages
from bench.systems.etcd import Etcd, EtcdServers
from bench.systems.redis import Redis, RedisServers
from shardraft.errors import ShardraftError
from shardraft.requests import StatusReply
from shardraft.testing import cluster
from shardraft_router import Bounded, Router, Stale, open_router

KEY = b"probe"
VALUE = b"v" * 100
WAIT_SECONDS_MAX = 60
ROUNDS = 5
LABELS = {"follower": "shardraft below a follower", "redis": "Redis"}


@attrs.frozen
class Connection:
    """A client connected to one server process of any of the systems."""

    put: Callable[[bytes, bytes], Awaitable[object]]
    get: Callable[[], Awaitable[bytes | None]]


@asynccontextmanager
async def connect_to(system: str, endpoint: str) -> AsyncIterator[Connection]:
    if system in ("shardraft", "follower"):
        async with open_router([endpoint]) as router:
            router.prefer(endpoint)

            async def read() -> bytes | None:
                reading = await router.read(KEY, policy=Stale())
                return reading.value if reading.served_by == endpoint else None

            yield Connection(router.put, read)
    elif system == "etcd":
        import grpc

        async with grpc.aio.insecure_channel(endpoint) as channel:
            put, get = channel.unary_unary(etcd_messages.PUT), channel.unary_unary(etcd_messages.RANGE)

            async def ranged() -> bytes | None:
                reply = await get(etcd_messages.get_request(KEY, serializable=True), wait_for_ready=True)
                return dict(etcd_messages.read_entries(reply)).get(KEY)

            yield Connection(lambda key, value: put(etcd_messages.put_request(key, value)), ranged)
    else:
        import redis.asyncio

        client: Any = redis.asyncio.Redis.from_url(f"redis://{endpoint}", max_connections=1_000)
        yield Connection(client.set, lambda: client.get(KEY))
        await client.aclose()


# Each of these functions starts a system, and yields the endpoint for writes followed by one replica per tier.


@asynccontextmanager
async def shardraft_chain(_directory: Path, *, by_follower: bool = False) -> AsyncIterator[list[str]]:
    async with cluster(shards=1, learners=(1, 1, 1)) as running, open_router(running.endpoints) as router:
        learners = await router.learners()
        await router.admin.transfer(1, learners[0].parent % 3 + 1 if by_follower else learners[0].parent)
        yield [running.endpoint, *(learner.endpoint for learner in learners)]


@asynccontextmanager
async def etcd_with_learner(directory: Path) -> AsyncIterator[list[str]]:
    servers = EtcdServers(directory, Cluster())
    try:
        leader = servers.endpoints[await servers.wait_until_healthy()]
        yield [leader, await servers.add_learner()]
    finally:
        servers.kill_all()  # On SIGTERM, a leader would spend seconds trying to transfer leadership.


@asynccontextmanager
async def redis_chain(directory: Path) -> AsyncIterator[list[str]]:
    servers = RedisServers(directory, Cluster(members=4))
    try:
        await servers.wait_until_healthy()
        yield [f"{LOOPBACK}:{port}" for port in servers.ports]
    finally:
        servers.stop()


SYSTEMS: dict[str, Callable[[Path], AbstractAsyncContextManager[list[str]]]] = {
    "shardraft": shardraft_chain,
    "follower": lambda directory: shardraft_chain(directory, by_follower=True),
    "etcd": etcd_with_learner,
    "redis": redis_chain,
}


# Time from acknowledgement to visibility.


def write_steadily(system: str, endpoint: str, rate: int, written: Any) -> None:
    """Put ``rate`` keys per second, with up to 256 in flight, and count the acknowledged puts in ``written``."""

    async def put(connection: Connection, number: int, slots: asyncio.Semaphore) -> None:
        await connection.put(b"load-%d" % (number % 1_000), VALUE)
        written.value += 1
        slots.release()

    async def run() -> None:
        slots = asyncio.Semaphore(256)
        async with connect_to(system, endpoint) as connection, asyncio.TaskGroup() as tasks:
            await connection.put(b"load-0", VALUE)
            began = time.perf_counter()
            for number in itertools.count():
                await asyncio.sleep(began + number / rate - time.perf_counter())
                await slots.acquire()
                tasks.create_task(put(connection, number, slots))

    asyncio.run(run())


@asynccontextmanager
async def load(system: str, endpoint: str, rate: int) -> AsyncIterator[Callable[[], float]]:
    """Run a background write load, and yield a function that returns the acknowledged writes per second."""
    if not rate:
        yield lambda: 0.0
        return
    context = multiprocessing.get_context("spawn")
    written = context.RawValue("q", 0)
    process = context.Process(target=write_steadily, args=(system, endpoint, rate, written), daemon=True)
    process.start()
    try:
        while written.value < rate // 4:
            if not process.is_alive():
                raise StartError(f"the writer to {system} ended")
            await asyncio.sleep(0.05)
        began, before = time.perf_counter(), written.value
        yield lambda: (written.value - before) / (time.perf_counter() - began)
    finally:
        process.kill()
        process.join()


async def probe(writer: Connection, replica: Connection) -> tuple[float, float]:
    """Write a value, and return the milliseconds that one read at ``replica`` takes and until the value is visible."""
    value = os.urandom(16)
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        await writer.put(KEY, value)
        acknowledged = time.perf_counter()
        while await replica.get() != value:
            pass
        visible = time.perf_counter() - acknowledged
    await asyncio.sleep(random.uniform(0.002, 0.01))
    began = time.perf_counter()
    await replica.get()
    read = time.perf_counter() - began
    await asyncio.sleep(random.uniform(0.002, 0.01))
    return 1000 * read, 1000 * visible


async def measure(systems: Sequence[str], rate: int, seconds: float) -> None:
    async with AsyncExitStack() as stack:
        chains = {}
        for system in systems:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="read-tree-")))
            endpoints = await stack.enter_async_context(SYSTEMS[system](directory))
            connections = [await stack.enter_async_context(connect_to(system, each)) for each in endpoints]
            for replica in connections[1:]:
                await probe(connections[0], replica)
            chains[system] = endpoints[0], connections
        idle, loaded = [await measure_interleaved(chains, writes, seconds) for writes in (0, rate)]
    rows: list[list[Cell]] = [[label, *idle[label][:2], *loaded[label][1:]] for label in idle]
    header = ["replica", "one read, ms", "visible, ms", "visible under load, ms", "puts per second of that load"]
    save_table("tier-delay", header, rows)


async def measure_interleaved(
    chains: dict[str, tuple[str, list[Connection]]], writes: int, seconds: float
) -> dict[str, list[Figure]]:
    """Return for each replica the two medians of its probes, and the rate that the load achieved."""
    rounds = defaultdict(list)
    for system, (endpoint, (writer, *replicas)) in list(chains.items()) * ROUNDS:
        async with load(system, endpoint, writes) as achieved:
            for tier, replica in enumerate(replicas, 1):
                end, probes = time.perf_counter() + seconds / ROUNDS, []
                while time.perf_counter() < end:
                    probes.append(await probe(writer, replica))
                medians = map(median, zip(*probes, strict=True))
                rounds[f"{LABELS.get(system, system)}, tier {tier}"].append((*medians, achieved()))
    styles = (".2f", ".2f", ",.0f")
    return {label: list(map(Figure.of, zip(*each, strict=True), styles)) for label, each in rounds.items()}


# Recovery after the loss of a parent.


async def served_at(router: Router, endpoint: str) -> None:
    """Wait until the learner at ``endpoint`` itself serves a ``Bounded(0)`` read, which needs a new proof."""
    while True:
        try:
            if (await router.read(KEY, policy=Bounded(0))).served_by == endpoint:
                return
        except ShardraftError:
            pass
        await asyncio.sleep(0.005)


async def heal() -> None:
    async with cluster(shards=1, learners=(3, 4, 5)) as running, AsyncExitStack() as stack:
        writer = await stack.enter_async_context(open_router(running.endpoints))
        readers = {}
        for learner in await writer.learners():
            readers[learner.host] = await stack.enter_async_context(open_router([learner.endpoint]))
            readers[learner.host].prefer(learner.endpoint)
            await served_at(readers[learner.host], learner.endpoint)
        for tier, how in ((1, signal.SIGKILL), (2, signal.SIGKILL), (1, signal.SIGSTOP)):
            replies = [each for each in await writer.status() if isinstance(each, StatusReply)]
            victim = max((each for each in replies if each.tier == tier), key=lambda each: len(each.children)).host
            del readers[victim]
            began = time.perf_counter()
            os.kill(running.pids[victim], how)
            await writer.put(KEY, VALUE)
            async with asyncio.timeout(WAIT_SECONDS_MAX):
                await asyncio.gather(*(served_at(each, running.endpoint_of(host)) for host, each in readers.items()))
            took_ms = (time.perf_counter() - began) * 1000
            print(f"{how.name} to a parent in tier {tier}: all {len(readers)} others serve again in {took_ms:.0f} ms")
            await running.kill(victim)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="*", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--rate", type=int, default=1_000, help="writes a second under load (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=3.0, help="for each row (default: %(default)s)")
    arguments = parser.parse_args()
    missing = {"etcd": Etcd().missing(), "redis": Redis().missing()}
    for system in arguments.systems:
        if missing.get(system):
            print(f"{system} is skipped: {missing[system]}")
    await measure([each for each in arguments.systems if not missing.get(each)], arguments.rate, arguments.seconds)
    await heal()


if __name__ == "__main__":
    asyncio.run(main())
