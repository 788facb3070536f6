"""Runs one async test on each client. The test passes each call's result through ``resolved``."""

import pytest

import shardraft_router
from shardraft_router import blocking
from shardraft_router.blocking.driver import run_to_end

on_each_client = pytest.mark.parametrize(
    ("kind", "anyio_backend"), [("async", "trio"), ("async", "asyncio"), ("blocking", "trio")]
)


@pytest.fixture
async def client(cluster, router, kind):
    """A router of the given ``kind``, on a cluster without keys."""
    router.delete_many([key for key, _ in router.scan(keys_only=True)])
    if kind == "blocking":
        yield router
    else:
        async with shardraft_router.open_router(cluster.endpoints, timeout_seconds=60) as opened:
            yield opened


async def transact(target, function):
    """Run the async ``function`` as a transaction of a router or bucket. With a blocking one, it never suspends."""
    if isinstance(target, blocking.Router | blocking.Bucket):
        return target.transact(lambda transaction: run_to_end(function, (transaction,), {}))
    return await target.transact(function)


async def listed(scan):
    return list(scan) if hasattr(scan, "__next__") else [each async for each in scan]
