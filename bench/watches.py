"""The cost of watchers to a learner, and the speed of small scans and counters: ``python -m bench.watches``."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from contextlib import AsyncExitStack
from pathlib import Path

from shardraft.testing import cluster
from shardraft_router import Router, Watch, open_router

PROGRAMS = 4
IDLE_SECONDS = 3
CHANGES = 300


def cpu_ms(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


async def measure_watchers(router: Router, watches: list[Watch], learner: int) -> None:
    await asyncio.sleep(5)  # Wait until the routers have merged their watches' polls.
    before = cpu_ms(learner)
    await asyncio.sleep(IDLE_SECONDS)
    idle, seconds = cpu_ms(learner), []
    for change in range(CHANGES):
        number, began = change * 31 % len(watches), time.perf_counter()
        await router.put(b"service/%d/key" % number, bytes(100))
        await anext(watches[number])
        seconds.append(time.perf_counter() - began)
    print(
        f"{len(watches):6,} watchers: the learner has {resident_mib(learner):.1f} MiB and takes "
        f"{(idle - before) / IDLE_SECONDS:.1f} ms of CPU per idle second, {(cpu_ms(learner) - idle) / CHANGES:.2f} ms "
        f"per change; {statistics.median(seconds) * 1e3:.1f} ms from put to watcher"
    )


async def measure_list(router: Router, others: int) -> None:
    await router.put_many({b"config/%d" % number: b"value" for number in range(3)})
    await router.put_many({b"other/%d" % number: bytes(100) for number in range(others)})
    seconds = []
    for _ in range(21):
        began = time.perf_counter()
        assert len([entry async for entry in router.scan(prefix=b"config/")]) == 3
        seconds.append(time.perf_counter() - began)
    print(f"three keys under config/ among {others:,} others: {statistics.median(seconds) * 1e3:.1f} ms")


async def measure_counter(router: Router) -> None:
    async def count() -> None:
        for _ in range(100):
            await router.add(b"hits")

    began = time.perf_counter()
    await asyncio.gather(*[count() for _ in range(200)])
    print(f"200 tasks on one counter: {await router.add(b'hits', 0) / (time.perf_counter() - began):,.0f} additions/s")


async def main() -> None:
    async with cluster(hosts=3, shards=8, learners=(1,)) as hosts, AsyncExitStack() as stack:
        routers = [await stack.enter_async_context(open_router(hosts.endpoints)) for _ in range(PROGRAMS)]
        await measure_list(routers[0], 0)
        await measure_counter(routers[0])
        watches: list[Watch] = []
        for count in (PROGRAMS, 10_000):
            new = [routers[n % PROGRAMS].watch(prefix=b"service/%d/" % n) for n in range(len(watches), count)]
            watches += await asyncio.gather(*map(stack.enter_async_context, new))
            await measure_watchers(routers[0], watches, hosts.pids[max(hosts.pids)])
        await measure_list(routers[0], 100_000)


if __name__ == "__main__":
    asyncio.run(main())
