"""Using one client like the other raises an error that names the remedy."""

from __future__ import annotations

import _thread
import asyncio
import inspect
import queue

import pytest

import shardraft
import shardraft_router
from shardraft.testing import BlockingCluster
from shardraft_router.blocking import Router, open_router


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


AWAITED_CALLS = [
    *("router.get('k')", "router.read('k')", "router.put('k', b'', ttl_seconds=9)", "router.delete('k')"),
    *("router.add('k')", "router.get_many(['k'])", "router.put_many({'k': b''})", "router.put(*['k', b''], **{})"),
    *("router.get('k' if router else 'j')", "(router\n.bucket('k/')\n.put('k', 1))", "router.admin.health()"),
    *("router.transact(len)", "router.bucket('k/').transact(len)", "router.scan()", "router.bucket('k/').watch()"),
    *("router.lock('k').acquire()", "router.lock('k').release()", "router.register('k', b'').start()"),
    *("router.machine('k', Counter).open()", "router.machine('k', Counter).do(Counter.increment)"),
    *("router.open_replica('k').open()", "router.bucket('k/').open_replica().open()", "router.close()"),
    *("open_router(endpoints)", "shardraft.open_local(path)"),
]


@pytest.mark.parametrize("call", AWAITED_CALLS)
def test_an_awaited_blocking_call_is_refused_before_it_writes(router: Router, cluster, tmp_path, call: str) -> None:
    router.delete("k")  # Another test writes this key.
    with open_router(cluster.endpoints) as unused:
        names = globals() | {"router": unused, "endpoints": cluster.endpoints, "path": tmp_path}
        exec(f"async def main():\n    await {call}", names)
        with pytest.raises(TypeError, match=r"blocking client: remove `await`.*`async with`"):
            asyncio.run(names["main"]())
    assert router.count(prefix="k") == 0


def test_the_async_open_router_is_not_awaited(cluster: BlockingCluster) -> None:
    async def main() -> None:
        await shardraft.open_router(cluster.endpoints)

    with pytest.raises(TypeError, match=r"remove `await`.*`async with open_router"):
        asyncio.run(main())


def test_a_coroutine_may_call_the_blocking_client(router: Router) -> None:
    async def echo(value: object) -> object:
        return value

    async def main() -> None:
        assert not inspect.isawaitable(router)  # Frameworks await whatever a factory returns if it is awaitable.
        router.put_many({"k": b"v"})
        assert await echo(router.count(prefix="k")) == 1
        assert await asyncio.to_thread(router.count, prefix="k") == 1
        # Here the router is called from C, during an instruction whose result is awaited.
        assert await echo(*map(router.get_many, [["k"]])) == {b"k": b"v"}
        assert await next(map(echo, map(router.get_many, [["k"]]))) == {b"k": b"v"}

    asyncio.run(main())


def test_a_blocking_call_needs_no_calling_frame(cluster: BlockingCluster) -> None:
    """As in ``atexit.register(router.close)``."""
    counts: queue.SimpleQueue[int] = queue.SimpleQueue()
    with open_router(cluster.endpoints) as router:
        _thread.start_new_thread(list, (map(counts.put, map(router.delete_prefix, ["absent/"])),))
        assert counts.get(timeout=60) == 0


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
