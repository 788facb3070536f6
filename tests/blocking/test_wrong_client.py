"""Using one client like the other raises an error that names the remedy."""

from __future__ import annotations

import asyncio

import pytest

import shardraft
import shardraft_router
from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Router


class Counter:
    @shardraft.command
    def increment(self) -> None:
        pass


def context_managers(router):
    bucket = router.bucket("wrong/")
    yield from (router.lock("wrong"), router.register("wrong", b""), router.machine("wrong", Counter))
    yield from (router.scan(), router.watch(), router.open_replica("wrong/"))
    yield from (bucket.scan(), bucket.watch(), bucket.open_replica())


def iterators(router):
    for source in (router, router.bucket("wrong/")):
        yield from (source.scan(), source.scan().items(), source.watch())


def test_the_async_client_used_like_the_blocking_one(cluster: BlockingCluster) -> None:
    async def main() -> None:
        shared = shardraft.open_router(cluster.endpoints)
        async with shared as router:
            for manager in (shared, *context_managers(router)):
                with pytest.raises(TypeError, match=r"write `async with`.*shardraft_router\.blocking"), manager:
                    pass
            for iterator in iterators(router):
                with pytest.raises(TypeError, match=r"`async for`.*shardraft_router\.blocking"):
                    list(iterator)

    asyncio.run(main())


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_an_async_transaction_with_a_plain_function_writes_nothing(cluster: BlockingCluster) -> None:
    async def main() -> None:
        async with shardraft.open_router(cluster.endpoints) as router:
            for function in (lambda each: each.put("plain", b""), lambda each: int(each.get("plain") or 0)):
                with pytest.raises(TypeError, match="write `async def`"):
                    await router.transact(function)
            assert await router.get("plain") is None

    asyncio.run(main())


def test_the_blocking_client_used_like_the_async_one(router: Router) -> None:
    async def main() -> None:
        for manager in (router, *context_managers(router)):
            with pytest.raises(TypeError, match="write `with` instead of `async with`"):
                async with manager:
                    pass
        for iterator in iterators(router):
            with pytest.raises(TypeError, match="write `for` instead of `async for`"):
                [each async for each in iterator]

    asyncio.run(main())


def test_a_blocking_transaction_refuses_a_lambda_around_an_async_function(router: Router) -> None:
    async def write(transaction) -> None:
        transaction.put("never", b"")

    for target in (router, router.bucket("wrong/")):
        with pytest.raises(TypeError, match="write def"):
            target.transact(lambda transaction: write(transaction))


def test_a_blocking_watch_that_is_not_entered_does_not_ask_for_async(router: Router) -> None:
    with pytest.raises(RuntimeError, match=r"in a with statement$"):
        router.watch().next(0)


@pytest.mark.parametrize("name", shardraft._ROUTER_NAMES)
def test_shardraft_exports_the_common_names_of_the_router(name: str) -> None:
    assert getattr(shardraft, name) is getattr(shardraft_router, name)
