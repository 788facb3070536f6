"""How locks end in the async client: after earlier writes, when they were broken, and when the router closes."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import anyio
import pytest

from shardraft.errors import Overloaded
from shardraft.requests import ErrorReply, WriteRequest
from shardraft.wire.client import encode_reply
from shardraft_router import Delete, Keep, LeaseLost, Put, blocking, open_router
from shardraft_router.core import RouterLimits
from shardraft_router.runtime.driver import Driver
from tests.router.server import serving

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Keeps a busy machine from ending the waits of a release or of a closing router."""
    monkeypatch.setattr(Driver, "limits", RouterLimits(close_ms_max=30_000, release_ms_max=30_000))


async def write_in(transaction):
    transaction.put("key", b"1")


async def cause_conflict(server):
    async with open_router(server.endpoints) as other:
        await other.put("key", b"conflict")


WRITES = {
    "put": lambda router: router.put("key", b"1"),
    "delete": lambda router: router.delete("key"),
    "keep": lambda router: router.keep("key", 60),
    "put_many": lambda router: router.put_many({"key": b"1"}),
    "batch": lambda router: router.batch([Put("key", b"1")]),
    "add": lambda router: router.add("key"),
    "delete_many": lambda router: router.delete_many(["key"]),
    "delete_prefix": lambda router: router.delete_prefix("key", partial=True),
    "transact": lambda router: router.transact(write_in),
}


@pytest.mark.sweep
@pytest.mark.parametrize("write", WRITES)
async def test_a_release_follows_a_write_that_waits_for_a_call_slot(write):
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints, in_flight_max=1) as router:
        await router.put("key", b"0")
        lease = await router.lock("job", ttl_seconds=600).acquire()
        server.hold()
        async with anyio.create_task_group() as tasks:
            for step in (lambda: router.get("key"), lambda: WRITES[write](router), lease.release):
                tasks.start_soon(step)
                await anyio.wait_all_tasks_blocked()
            server.release()
        assert [batch.keys[0][2:] for batch in server.cluster.batches[-2:]] == [b"key", lease.key]
        assert not router._core.unqueued_writes


@pytest.mark.parametrize("reserves", [False, True])
async def test_the_end_of_a_block_follows_another_tasks_commit_that_waits_for_a_call_slot(reserves):
    async def function(transaction):
        await transaction.get("key")
        transaction._run._is_contended = reserves
        has_read.set()
        await is_held.wait()
        transaction.put("key", b"1")

    async def answer_later():
        await anyio.wait_all_tasks_blocked()
        server.release()

    has_read, is_held = anyio.Event(), anyio.Event()
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints, in_flight_max=1) as router:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(router.transact, function)
            await has_read.wait()
            async with router.lock("job", ttl_seconds=600) as lease:
                server.hold()
                tasks.start_soon(router.get, "key")
                await anyio.wait_all_tasks_blocked()
                is_held.set()
                await anyio.wait_all_tasks_blocked()
                tasks.start_soon(answer_later)
        assert [batch.keys[0][2:] for batch in server.cluster.batches[-2:]] == [b"key", lease.key]


@pytest.mark.parametrize("starter", ["body", "other task"])
async def test_the_end_of_a_block_waits_only_for_the_retries_of_its_own_transactions(starter):
    async def function(transaction):
        await is_held.wait()
        if await transaction.get("key") is None:
            await cause_conflict(server)
        else:
            is_retrying.set()
            for _ in range(3):
                await router.get("key")
        transaction.put("key", b"done")

    is_held, is_retrying = anyio.Event(), anyio.Event()
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        async with anyio.create_task_group() as tasks:
            if starter == "other task":
                tasks.start_soon(router.transact, function)
            async with router.lock("job", ttl_seconds=600) as lease:
                is_held.set()
                if starter == "body":
                    tasks.start_soon(router.transact, function)
                await is_retrying.wait()
        assert (server.cluster.batches[-1].keys[0][2:] == lease.key) == (starter == "body")


async def test_the_end_of_a_blocking_block_does_not_wait_for_another_threads_retry():
    def run():
        def function(transaction):
            is_held.wait()
            if transaction.get("key") is None:
                with blocking.open_router(server.endpoints) as other:
                    other.put("key", b"conflict")
            else:
                is_retrying.set()
                has_left.wait()
            transaction.put("key", b"done")

        is_held, is_retrying, has_left = threading.Event(), threading.Event(), threading.Event()
        with blocking.open_router(server.endpoints) as router, ThreadPoolExecutor(1) as pool:
            pool.submit(router.transact, function)
            with router.lock("job", ttl_seconds=600) as lease:
                is_held.set()
                is_retrying.wait()
            stored = router.get(lease.key)
            has_left.set()
        assert stored is None

    async with serving(hosts=1, shards=1) as server:
        await anyio.to_thread.run_sync(run)


async def test_a_transaction_that_runs_again_can_take_and_release_a_lock():
    async def function(transaction):
        if await transaction.get("key") is None:
            await cause_conflict(server)
        async with router.lock("job") as lease:
            transaction.put("key", b"done")
        assert server.cluster.stored(lease.key) is None

    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        await router.transact(function)
        assert await router.get("key") == b"done"


@pytest.mark.sweep
@pytest.mark.parametrize("has_block", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("wanted", ["job", "other"])
async def test_only_the_lock_that_a_retrying_transaction_waits_for_is_released_before_it(wanted, is_nested, has_block):
    async def take_lock(transaction):
        async with router.lock(wanted, ttl_seconds=600, wait_seconds=10):
            pass

    async def function(transaction):
        if await transaction.get("key") is None:
            await cause_conflict(server)
        else:
            tasks.start_soon(lease.release)
            await anyio.wait_all_tasks_blocked()
            await (router.transact(take_lock) if is_nested else take_lock(transaction))
            await router.get("key")
            assert (server.cluster.stored(lease.key) is None) == (wanted == "job")
        transaction.put("key", b"done")

    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        lease = router.lock("job", ttl_seconds=600)
        async with lease if has_block else nullcontext(await lease.acquire()), anyio.create_task_group() as tasks:
            await router.transact(function)
        assert (server.cluster.batches[-1].keys[0][2:] == lease.key) == (wanted == "other")


async def test_the_end_of_a_broken_lock_raises_lease_lost_once():
    async def break_lock(error=None):
        async with router.lock("job", ttl_seconds=600) as lease:
            await router.delete(lease.key)
            if error:
                raise error

    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        with pytest.raises(LeaseLost, match="its key was deleted"):
            await break_lock()
        with pytest.raises(KeyError):
            await break_lock(KeyError())
        async with router.lock("job", ttl_seconds=600) as lease:
            await router.delete(lease.key)
            with pytest.raises(LeaseLost):
                await lease.release()
            await lease.release()


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_closing_sends_the_cleanup_and_release_of_a_cancelled_job():
    async def job():
        async with router.lock("job", ttl_seconds=600) as lease:
            holding.set_result(lease.key)
            try:
                await anyio.sleep_forever()
            finally:
                await router.put("state", b"stopped")

    holding = asyncio.Future()
    async with serving(hosts=1, shards=1) as server:
        async with open_router(server.endpoints) as router:
            task = asyncio.create_task(job())
            key = await holding
            task.cancel()
        await asyncio.wait([task])
        assert (server.cluster.stored(key), server.cluster.stored(b"state").value) == (None, b"stopped")
        assert not server.cluster.batches[-1].keys, "the session ends last"


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_closing_sends_the_puts_that_were_called(is_connected):
    async with serving(hosts=1, shards=1) as server:
        async with open_router(server.endpoints, in_flight_max=2) as router:
            if is_connected:
                await router.get("key")
            puts = asyncio.gather(*[router.put(f"key{number}", b"") for number in range(5)])
            await anyio.lowlevel.checkpoint()
        assert len(set(await puts)) == 5


async def test_a_body_that_still_runs_keeps_its_lock_when_the_router_closes(monkeypatch):
    async with serving(hosts=1, shards=1) as server:
        async with open_router(server.endpoints) as router:
            monkeypatch.setattr(Driver, "limits", RouterLimits(close_ms_max=20))
            lease = await router.lock("job", ttl_seconds=600).acquire()
        await server.seen(WriteRequest, 2)
        assert server.cluster.stored(lease.key)


async def test_an_idle_router_closes_without_sleeping(monkeypatch):
    async with serving(hosts=1, shards=1) as server:
        async with open_router(server.endpoints) as router:
            async with router.lock("job"):
                await router.put("key", b"")
            monkeypatch.delattr(Driver, "sleep")
        assert not server.cluster.batches[-1].keys


async def test_a_release_that_earlier_writes_delay_logs_the_cause(monkeypatch, caplog):
    monkeypatch.setattr(Driver, "limits", RouterLimits(release_ms_max=20))
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        async with anyio.create_task_group() as tasks:
            async with router.lock("job", ttl_seconds=600):
                server.hold()
                tasks.start_soon(router.put, "key", b"")
                await server.seen(WriteRequest, 2)
            server.release()
        assert "stays held until this router's earlier writes have ended" in caplog.text


def refuse_marked_puts(endpoint, request, retry_after_ms=60_000):
    is_put = isinstance(request, WriteRequest) and b"refused" in request.payload
    return encode_reply(ErrorReply(request.request_id, Overloaded(retry_after_ms=retry_after_ms))) if is_put else None


@pytest.mark.heavy
async def test_deletes_and_renewals_succeed_while_refused_puts_hold_all_call_slots(monkeypatch):
    monkeypatch.setattr(Driver, "limits", RouterLimits())  # The router closes while it holds a lock.
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints, in_flight_max=1) as router:
        key, fencing = await router.lock("job", ttl_seconds=600).acquire_detached()
        lease = router.lock("other job", ttl_seconds=600)
        await lease.acquire()
        server.instead = refuse_marked_puts
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: router.put("key", b"refused", timeout_seconds=60))
            while not router._core.locks.lane_of(key).paused.calls:
                await anyio.wait_all_tasks_blocked()
            assert await router.lock("job").find_detached(fencing) == key
            await router.batch([Keep(key, ttl_seconds=600), Delete("marker")])
            await lease.batch([Delete("guarded")])
            for write in ("keep", "delete", "delete_many", "delete_prefix"):
                await WRITES[write](router)
            tasks.cancel_scope.cancel()
