"""What many mostly idle clients cost the hosts, and how their reads spread over learners."""

from __future__ import annotations

import asyncio
import gc
import random
import resource
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from bench.capacity.callers import DATA, KEYS, TIMEOUT_SECONDS, VALUE, cpu_meter
from shardraft.testing import AsyncCluster, cluster
from shardraft_router import Router, Stale, open_router

SETTLE_SECONDS = 3
"""The time for groups to become quiescent after a write, and for new routers to choose their replicas."""
_OPENING_MAX = 50


def raise_file_limit() -> None:
    """Allow as many sockets as the system does. The usual soft limit of 1,024 is too low for hundreds of routers."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


async def add_router(stack: AsyncExitStack, endpoint: str) -> Router:
    return await stack.enter_async_context(open_router(endpoint, timeout_seconds=TIMEOUT_SECONDS))


@asynccontextmanager
async def many_routers(
    endpoint: str, count: int, prepare: Callable[[int, Router, AsyncExitStack], Awaitable[object]]
) -> AsyncIterator[None]:
    """Keep ``count`` routers open. ``prepare`` gets the number of each, the router, and a stack that closes with it."""
    stacks = [AsyncExitStack() for _ in range(count)]
    slots = asyncio.Semaphore(_OPENING_MAX)

    async def start(number: int, stack: AsyncExitStack) -> None:
        await asyncio.sleep(number / 100)  # Separate programs do not poll and renew in step.
        async with slots:
            await prepare(number, await add_router(stack, endpoint), stack)

    gc.disable()  # A full collection would pause all routers at once, which separate programs never do.
    try:
        async with asyncio.TaskGroup() as tasks:
            for number, stack in enumerate(stacks):
                tasks.create_task(start(number, stack))
        yield
    finally:
        gc.enable()
        await asyncio.gather(*[stack.aclose() for stack in stacks])


async def read_steadily(routers: Sequence[Router], period_seconds: float, seconds: float) -> Counter[str]:
    """Make one ``Stale()`` read per router and period, and count the reads by the replica that answered."""
    served: Counter[str] = Counter()
    end = time.monotonic() + seconds

    async def read(router: Router) -> None:
        await asyncio.sleep(random.uniform(0, period_seconds))
        while time.monotonic() < end:
            reading = await router.read(random.choice(KEYS), Stale())
            assert reading.value == VALUE, f"{reading.served_by} returned a wrong value"
            served[reading.served_by] += 1
            await asyncio.sleep(min(period_seconds, end - time.monotonic()))

    await asyncio.gather(*map(read, routers))
    return served


@asynccontextmanager
async def _idle_cluster(learners: Sequence[int] = ()) -> AsyncIterator[tuple[AsyncCluster, AsyncExitStack]]:
    raise_file_limit()
    async with cluster(shards=8, learners=learners) as running, AsyncExitStack() as stack:
        async with open_router(running.endpoint, timeout_seconds=TIMEOUT_SECONDS) as router:
            await router.put_many(DATA)
        await asyncio.sleep(SETTLE_SECONDS)
        yield running, stack


async def _cores(running: AsyncCluster, seconds: float) -> list[float]:
    """Return the share of a core that each voter host uses in the next ``seconds``."""
    began, meter = time.monotonic(), cpu_meter([running.pids[host] for host in (1, 2, 3)])
    await asyncio.sleep(seconds)
    return [used / (time.monotonic() - began) for used in meter()]


async def reader_cost(routers: int, seconds: float) -> tuple[float, float]:
    """Return the share of a core that all voters use without and with routers that read once a second at learners."""
    async with _idle_cluster((4,)) as (running, stack):
        idle = await _cores(running, seconds)
        readers = [await add_router(stack, running.endpoint) for _ in range(routers)]
        for router in readers:
            await router.read(KEYS[0], Stale())
        await read_steadily(readers, 1, 2 * SETTLE_SECONDS)
        loaded, _ = await asyncio.gather(_cores(running, seconds), read_steadily(readers, 1, seconds))
        return sum(idle), sum(loaded)


async def busiest_share(tiers: Sequence[int], routers: int, seconds: float) -> float:
    """Return the reads of the busiest replica, as a multiple of an equal share for each learner."""
    async with _idle_cluster(tiers) as (running, stack):
        served = await read_steadily([await add_router(stack, running.endpoint) for _ in range(routers)], 0.1, seconds)
        return max(served.values()) * sum(tiers) / served.total()
