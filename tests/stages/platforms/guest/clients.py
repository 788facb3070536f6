"""Each kind of client, on any platform, against the cluster in ``SHARDRAFT_ENDPOINT``."""

import asyncio
import multiprocessing
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anyio
import pytest

from shardraft_router import blocking, open_router

LARGE = bytes(range(256)) * 4000


def check_the_blocking_client(router):
    with router.watch(key="large") as changes, router.lock("writer", ttl_seconds=60) as lease:
        lease.put("large", LARGE)
        assert changes.next(60).value == router.get("large") == LARGE
    router.transact(lambda transaction: [transaction.put(f"items/{n}", b"") for n in range(5)])
    assert len(list(router.scan(prefix="items/"))) == 5
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(router.add, ["threads"] * 80)) == list(range(1, 81))


@pytest.mark.parametrize(
    ("backend", "options"), [("trio", {}), ("asyncio", {}), ("asyncio", {"loop_factory": asyncio.SelectorEventLoop})]
)
def check_the_asynchronous_client(backend, options):
    async def main(key):
        async with open_router(os.environ["SHARDRAFT_ENDPOINT"], timeout_seconds=60) as router:
            async with router.watch(key=key) as changes, router.lock("writer", ttl_seconds=60) as lease:
                await lease.put(key, LARGE)
                assert (await changes.next(60)).value == await router.get(key) == LARGE
            async with anyio.create_task_group() as tasks:
                for _ in range(50):
                    tasks.start_soon(router.add, f"{key}/count")
            assert await router.add(f"{key}/count") == 51

    anyio.run(main, os.urandom(4).hex(), backend=backend, backend_options=options)


def check_a_replica_writes_its_cache_as_binary(router):
    cache = Path("Zoë 李")
    router.put("cached", b"\r\n\x1a")
    with router.open_replica(prefix="cached", policy=blocking.Stale(), cache_file=cache) as replica:
        assert replica.get("cached") == b"\r\n\x1a"
    assert b"cached\r\n\x1a" in cache.read_bytes()


def add_with_own_router(key):
    with blocking.open_router(os.environ["SHARDRAFT_ENDPOINT"], timeout_seconds=60) as router:
        return router.add(key)


def check_spawned_processes():
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        assert sorted(pool.map(add_with_own_router, ["processes"] * 4)) == [1, 2, 3, 4]


def check_the_standard_streams_of_commands_are_binary(router, shardraft):
    router.put("streams/é李", LARGE)
    exported = shardraft("export", "--prefix=streams/").stdout
    router.delete("streams/é李")
    shardraft("import", "-", stdin=exported)
    assert shardraft("get", "streams/é李", "--file=-").stdout == LARGE
