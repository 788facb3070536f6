"""A failed call, its values and its error are freed without the garbage collector, in both clients."""

import anyio
import pytest

from shardraft.errors import PermissionDenied, ShardraftError
from shardraft.host.serving.overload import overloaded_error
from shardraft.requests import ErrorReply, MapRequest
from shardraft_router import Put, blocking, open_router
from tests.garbage import no_cycles
from tests.router.server import serving

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("is_timeout", [False, True])]


def commit(router, **options):
    def write(transaction):
        transaction.put("key", b"value")
        return transaction.get("key")

    return router.transact(write, **options)


CALLS = {
    "get": lambda router, **options: router.get("key", **options),
    "read": lambda router, **options: router.read("key", **options),
    "get_many": lambda router, **options: router.get_many(["a", "b"], **options),
    "put": lambda router, **options: router.put("key", b"value", **options),
    "put_many": lambda router, **options: router.put_many({"a": b"", "b": b""}, **options),
    "batch": lambda router, **options: router.batch([Put("key", b"value")], **options),
    "delete": lambda router, **options: router.delete("key", **options),
    "delete_many": lambda router, **options: router.delete_many(["a", "b"], **options),
    "delete_prefix": lambda router, **options: router.delete_prefix("key", partial=True, **options),
    "keep": lambda router, **options: router.keep("key", 10, **options),
    "add": lambda router, **options: router.add("key", **options),
    "scan_page": lambda router, **options: router.scan_page(**options),
    "count": lambda router, **options: router.count(**options),
    "children": lambda router, **options: router.children(**options),
    "contenders": lambda router, **options: router.contenders("lock", **options),
    "lock": lambda router, **options: router.lock("lock", **options).acquire(),
    "register": lambda router, **options: router.register("key", b"", **options).start(),
    "transaction read": lambda router, **options: router.transact(lambda each: each.get("key"), **options),
    "transaction scan": lambda router, **options: router.transact(lambda each: each.count(), **options),
    "transaction commit": commit,
}


def refuse_all(cluster, is_timeout):
    """Make all calls fail, and return their timeout."""
    answer, error = cluster.answer, overloaded_error(1) if is_timeout else PermissionDenied("no")
    cluster.answer = lambda endpoint, request: (
        answer(endpoint, request) if isinstance(request, MapRequest) else ErrorReply(request.request_id, error)
    )
    return 0.01 if is_timeout else 30


@pytest.mark.sweep
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("name", CALLS)
async def test_an_async_call(name, is_timeout):
    async with serving(hosts=1, shards=2) as server, open_router(server.endpoints) as router:
        await router.get("key")
        seconds = refuse_all(server.cluster, is_timeout)
        with no_cycles():
            with pytest.raises(ShardraftError):
                await CALLS[name](router, timeout_seconds=seconds)
            await router.status()


@pytest.mark.sweep
@pytest.mark.parametrize("anyio_backend", ["trio"])
@pytest.mark.parametrize("name", CALLS)
async def test_a_blocking_call(name, is_timeout):
    def call():
        with blocking.open_router(server.endpoints) as router:
            for _ in range(10):  # Opens the fast path.
                router.get("key")
            seconds = refuse_all(server.cluster, is_timeout)
            with no_cycles():
                with pytest.raises(ShardraftError):
                    CALLS[name](router, timeout_seconds=seconds)
                router.status()

    async with serving(hosts=1, shards=2) as server:
        await anyio.to_thread.run_sync(call)
