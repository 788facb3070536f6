"""A cancelled block leaves no key behind, and a transaction that ``close`` interrupts reports its outcome."""

import asyncio
import threading
from itertools import count

import anyio
import pytest

from shardraft.requests import WriteRequest
from shardraft_router import DeadlineExceeded, Unavailable, blocking, open_router
from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.core import RouterLimits
from shardraft_router.runtime.driver import Driver
from shardraft_router.scan import delete_prefix
from tests.eventually import eventually
from tests.router.server import serving

pytestmark = pytest.mark.anyio

BLOCKS = {
    "lock": lambda router: router.lock("job", ttl_seconds=600),
    "election": lambda router: router.election("job", name=b"me", ttl_seconds=600),
    "registration": lambda router: router.register("service", b"starting", ttl_seconds=600),
}


@pytest.mark.sweep
@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize(("anyio_backend", "is_native"), [("asyncio", True), ("asyncio", False), ("trio", False)])
async def test_a_block_that_is_cancelled_at_any_await_leaves_no_key(block, is_native):
    async def run():
        async with BLOCKS[block](router) as entered:
            await (entered.update(b"ready") if block == "registration" else router.get("key"))
            finished.append(entered)

    finished = []
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        await router.get("key")
        for turns in count():
            async with anyio.create_task_group() as tasks:
                task = asyncio.create_task(run()) if is_native else tasks.start_soon(run)
                for _ in range(turns):
                    await anyio.lowlevel.checkpoint()
                while is_native and task.cancel():  # Repeated cancellations interrupt the cleanup too.
                    await anyio.lowlevel.checkpoint()
                tasks.cancel_scope.cancel()
            while router._core.tasks.count or router._core.has_unanswered_writes():
                await router.get("key")
            assert not server.cluster.machines[1].scan(b"", b"", 10, 1000).rows, f"cancelled after {turns} turns"
            if len(finished) == 10:  # These were cancelled while they left the block.
                break


async def test_a_cancelled_registration_leaves_the_equal_value_of_a_successor_alone():
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        await router.get("key")
        async with anyio.create_task_group() as successors, anyio.create_task_group() as tasks:
            server.hold()
            tasks.start_soon(router.register("service", b"same").start)
            await server.seen(WriteRequest)
            successors.start_soon(router.put, "service", b"same")
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
            server.release()
        assert await router.get("service") == b"same"


@pytest.mark.parametrize("step", ["before a read", "before the commit", "call slot", "commit"])
async def test_a_transaction_that_close_interrupts_raises_unavailable(step, monkeypatch):
    async def function(transaction):
        if step.startswith("before"):
            await is_closed.wait()
        if step == "before a read":
            await transaction.get("key")
        transaction.put("key", b"")

    async def expect_unavailable(call, argument, applied):
        with pytest.raises(Unavailable) as raised:
            await call(argument)
        assert raised.value.applied == applied

    monkeypatch.setattr(Driver, "limits", RouterLimits(close_ms_max=1))
    is_closed = anyio.Event()
    async with serving(hosts=1, shards=1) as server, anyio.create_task_group() as tasks:
        async with open_router(server.endpoints, in_flight_max=1) as router:
            await router.get("key")
            server.silent = lambda endpoint, request: True
            if step == "call slot":
                tasks.start_soon(expect_unavailable, router.get, "key", "no")
                await anyio.wait_all_tasks_blocked()
            tasks.start_soon(expect_unavailable, router.transact, function, "unknown" if step == "commit" else "no")
            await (server.seen(WriteRequest) if step == "commit" else anyio.wait_all_tasks_blocked())
        is_closed.set()
        with pytest.raises(RuntimeError, match="closed"):
            await router.transact(function)


@pytest.mark.parametrize("reads", [False, True])
async def test_a_blocking_transaction_that_close_interrupts_raises_unavailable(reads):
    def run():
        def function(transaction):
            router.close()
            transaction.put("key", transaction.get("key", default=b"") if reads else b"")

        router = blocking.open_router(server.endpoints)
        for _ in range(3):  # This opens the fast path.
            router.get("key")
        with pytest.raises(Unavailable) as raised:
            router.transact(function)
        assert raised.value.applied == "no"

    async with serving(hosts=1, shards=1) as server:
        await anyio.to_thread.run_sync(run)


async def test_a_blocking_transaction_that_is_closed_between_two_attempts_was_not_applied(monkeypatch):
    def run():
        def function(transaction):
            transaction.put("key", transaction.get("key", default=b""))
            with blocking.open_router(server.endpoints) as other:
                other.put("key", b"conflict")
            monkeypatch.setattr(BlockingDriver, "wait_until", close_and_wait)

        async def close_and_wait(driver, signal, deadline_us):
            monkeypatch.undo()
            closing.start()
            await driver.wait_until(driver.signal(), deadline_us + 60_000_000)

        router = blocking.open_router(server.endpoints)
        closing = threading.Thread(target=router.close)
        with pytest.raises(Unavailable) as raised:
            router.transact(function)
        closing.join()
        assert raised.value.applied == "no"

    monkeypatch.setattr(Driver, "limits", RouterLimits(close_ms_max=1))
    async with serving(hosts=1, shards=1) as server:
        await anyio.to_thread.run_sync(run)


async def test_a_deletion_of_a_prefix_that_is_closed_between_two_pages_raises_unavailable():
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        server.cluster.page_entries_max = 1
        await router.put_many({f"old/{number}": b"" for number in range(3)})
        # A real close cannot be timed to fall between a page's last reply and the next request.
        with pytest.raises(Unavailable) as raised, pytest.MonkeyPatch.context() as patch:
            await delete_prefix(
                router._driver, b"old/", None, lambda _: patch.setattr(router._dispatcher, "closed", True)
            )
        assert raised.value.applied == "unknown"


@pytest.mark.slow
@pytest.mark.parametrize(("block", "anyio_backend"), [("lock", "trio"), ("registration", "trio")])
async def test_an_idle_blocking_router_deletes_the_key_of_a_block_whose_start_has_timed_out(block, monkeypatch):
    monkeypatch.setattr(Driver, "limits", RouterLimits(release_ms_max=1))

    def run():
        with blocking.open_router(server.endpoints, timeout_seconds=2) as router:
            router.delete("key", timeout_seconds=60)
            anyio.from_thread.run_sync(server.hold)
            with pytest.raises(DeadlineExceeded), BLOCKS[block](router):
                pass
            anyio.from_thread.run_sync(server.release)
            eventually(lambda: not server.cluster.machines[1].scan(b"", b"", 10, 1000).rows)

    async with serving(hosts=1, shards=1) as server:
        await anyio.to_thread.run_sync(run)
