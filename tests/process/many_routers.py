"""Many routers keep their watches and registrations while each host is restarted in turn: ``make test-routers``.

ROUTERS sets their number. The test prints how long they take to return, but does not limit that time.
"""

import asyncio
import os
import time
from contextlib import AsyncExitStack
from statistics import median

from bench.capacity.clients import add_router, raise_file_limit
from shardraft.testing import cluster

ROUTERS = int(os.environ.get("ROUTERS") or 2_000)
TTL_SECONDS = 10
"""The default of ``register``."""
WAIT_SECONDS_MAX = 120


async def next_change(watch, value):
    """Return when ``watch`` delivered its next change, which must have ``value``."""
    assert (await anext(watch)).value == value
    return time.monotonic()


async def announce(writer, watches, event, began):
    """Change the key that all routers watch, and report when they received the change."""
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        value = event.encode()
        _, *times = await asyncio.gather(writer.put("config", value), *[next_change(each, value) for each in watches])
    print(f"{event}: half deliver after {median(times) - began:.1f} s, all after {max(times) - began:.1f} s")


async def outlast_registrations(writer, audit):
    """Wait until each registration has either been renewed or expired, and return the keys of those that expired."""
    await writer.put("services/marker", b"", ttl_seconds=TTL_SECONDS + 1)
    lost = []
    async with asyncio.timeout(WAIT_SECONDS_MAX):
        while (change := await anext(audit)).value is not None or change.key != b"services/marker":
            if change.value is None:
                lost.append(change.key)
    return lost


async def restart_each_host():
    async with cluster(shards=8) as running, AsyncExitStack() as stack:
        writer = await add_router(stack, running.endpoint)
        # A router writes an expired registration again, so only a watch of the deletions shows that it was lost.
        audit = await stack.enter_async_context(writer.watch(prefix="services/"))
        watches, registrations = [], []
        for number in range(ROUTERS):
            router = await add_router(stack, running.endpoint)
            watches.append(await stack.enter_async_context(router.watch(key="config")))
            registration = router.register(f"services/{number}", b"", ttl_seconds=TTL_SECONDS)
            registrations.append(await stack.enter_async_context(registration))
        await announce(writer, watches, f"{ROUTERS} routers, no failure", time.monotonic())
        for host in (1, 2, 3):
            began = time.monotonic()
            await running.kill(host)
            await asyncio.gather(running.restart(host), announce(writer, watches, f"host {host} killed", began))
            assert await outlast_registrations(writer, audit) == []
            assert all(each.is_registered for each in registrations)
        assert await writer.count(prefix="services/") == ROUTERS


def test_no_registration_or_change_is_lost_while_each_host_restarts():
    raise_file_limit()
    asyncio.run(restart_each_host())
