"""Mistakes in async code that would otherwise lose a write, hang, or end a task silently."""

import asyncio
import gc
from contextlib import suppress

import anyio
import pytest

from shardraft_router import LeaseLost, open_router
from tests.router.finalizers import Cycle
from tests.router.finalizers import no_automatic_collection as no_automatic_collection
from tests.router.server import serving

pytestmark = pytest.mark.anyio


@pytest.fixture
async def server():
    async with serving(hosts=1, shards=1) as started:
        yield started


@pytest.fixture
async def router(server):
    async with open_router(server.endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.mark.parametrize("in_bucket", [False, True])
@pytest.mark.parametrize(("name", "arguments"), [("add", ["n"]), ("get", ["n"]), ("get_many", [["n"]]), ("count", [])])
async def test_a_coroutine_that_was_not_awaited_stops_the_commit(router, name, arguments, in_bucket):
    async def order(transaction):
        transaction.put("order", b"stored")
        started = getattr(transaction.bucket(router.bucket("b/")) if in_bucket else transaction, name)(*arguments)
        if awaits:
            await started

    awaits = False
    with pytest.raises(TypeError, match=f"await transaction.{name}"):
        await router.transact(order)
    assert await router.get("order") is None
    awaits = True
    await router.transact(order)
    assert await router.get("order") == b"stored"


async def test_a_scan_that_was_not_awaited_is_no_condition(router):
    async def ship(transaction):
        if transaction.scan(prefix="payments/"):
            transaction.put("shipped", b"1")

    with pytest.raises(TypeError, match=r"await transaction\.scan"):
        await router.transact(ship)


async def test_an_addition_that_is_the_only_write_must_be_awaited(router):
    async def debit(transaction):
        return transaction.add("balance", -1)

    with pytest.raises(TypeError, match=r"await transaction\.add"):
        await router.transact(debit)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_an_addition_in_another_task_must_finish(router):
    async def order(transaction):
        transaction.put("order", b"stored")
        tasks.append(asyncio.create_task(transaction.add("balance", -1)))
        await anyio.lowlevel.checkpoint()

    tasks = []
    with pytest.raises(TypeError, match=r"await transaction\.add"):
        await router.transact(order)
    await asyncio.gather(*tasks, return_exceptions=True)
    assert await router.get_many(["order", "balance"]) == {}


async def test_an_unused_read_does_not_stop_a_transaction_that_only_reads(router):
    async def look(transaction):
        return transaction.get("key")

    (await router.transact(look)).close()


async def test_only_writes_during_the_function_are_refused_in_its_tasks(router):
    async def write():
        with pytest.raises(RuntimeError, match="inside the function"):
            await router.put("key", b"during")
        has_tried.set()
        await has_ended.wait()
        await router.put("key", b"after")

    async def function(_):
        tasks.start_soon(write)
        await has_tried.wait()

    has_tried, has_ended = anyio.Event(), anyio.Event()
    async with anyio.create_task_group() as tasks:
        with pytest.raises(RuntimeError, match="a task that it started"):
            await router.transact(function)
        has_ended.set()
    assert await router.get("key") == b"after"


async def delete_in_a_transaction(router):
    async def function(transaction):
        transaction.delete("scratch")

    await router.transact(function)


DELETIONS = {
    "delete": lambda router: router.delete("scratch"),
    "delete_many": lambda router: router.delete_many(["scratch"]),
    "transact": delete_in_a_transaction,
}


@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("name", DELETIONS)
async def test_a_task_that_a_finalizer_starts_during_the_function_may_write(router, name):
    async def clean_up():
        await DELETIONS[name](router)
        has_finished.set()

    async def function(transaction):
        gc.collect(0)
        await has_finished.wait()
        transaction.put("order", await transaction.get("stock"))

    await router.put_many({"scratch": b"", "stock": b"1"})
    has_finished = anyio.Event()
    async with anyio.create_task_group() as tasks:
        Cycle(lambda: tasks.start_soon(clean_up))
        await router.transact(function)
    assert await router.get_many(["order", "scratch"]) == {b"order": b"1"}


@pytest.mark.usefixtures("no_automatic_collection")
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_generator_that_is_collected_during_the_function_may_write(router):
    async def cleaning_up():
        try:
            yield
        finally:
            has_started.set()
            deletion.set_result(await router.delete("scratch"))

    async def function(transaction):
        gc.collect()
        await has_started.wait()
        transaction.put("order", b"")

    await router.put("scratch", b"")
    has_started, deletion, cycle = asyncio.Event(), asyncio.Future(), [cleaning_up()]
    await anext(cycle[0])
    cycle.append(cycle)
    del cycle
    await router.transact(function)
    assert await deletion is not None


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("name", DELETIONS)
async def test_a_collection_does_not_admit_a_write_that_the_function_waits_for(router, name):
    async def function(transaction):
        await transaction.get_many(["order", "stock"])
        gc.collect(0)
        await asyncio.create_task(DELETIONS[name](router))

    await router.put("scratch", b"kept")
    with pytest.raises(RuntimeError, match="a task that it started"):
        await router.transact(function)
    assert await router.get("scratch") == b"kept"


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_collection_does_not_admit_a_write_that_nobody_waits_for(router):
    async def function(transaction):
        gc.collect(0)
        tasks.append(asyncio.create_task(router.put("beside", b"")))
        gc.collect(0)
        await transaction.get("stock")

    tasks = []
    with pytest.raises(RuntimeError, match="a task that it started"):
        await router.transact(function)
    with pytest.raises(RuntimeError, match="a task that it started"):
        await tasks[0]
    assert await router.get("beside") is None


async def test_a_task_cannot_wait_for_its_own_lock_but_its_child_can(router):
    async def take():
        async with router.lock("job", ttl_seconds=600):
            taken.append(None)

    taken = []
    async with anyio.create_task_group() as tasks, router.lock("job", ttl_seconds=600):
        with pytest.raises(RuntimeError, match="wait for itself"):
            await take()
        tasks.start_soon(take)
        while len(await router.contenders("job", client_names=False)) < 2:
            pass
    assert len(taken) == 1


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("events", ["loss", "cancel", "cancel loss", "loss cancel"])
async def test_a_leader_that_has_handled_the_error_of_a_task_group_tells_a_loss_from_a_cancellation(router, events):
    async def fail():
        raise OSError

    async def lead():
        async with router.lock("job", ttl_seconds=600) as lease:
            with suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
            leading.set_result(lease)
            await asyncio.Future()

    leading = asyncio.Future()
    leader = asyncio.create_task(lead())
    lease = await leading
    for event in events.split():
        leader.cancel() if event == "cancel" else lease._claim.key_is_gone()
    with pytest.raises(LeaseLost if events == "loss" else asyncio.CancelledError):
        await leader


@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_a_lock_in_an_abandoned_generator_can_be_taken_again(router):
    async def fencing_numbers():
        async with router.lock("jobs") as lease:
            yield lease.fencing

    numbers = []
    for _ in range(2):
        async for number in fencing_numbers():
            numbers.append(number)
            break
    async with router.lock("jobs") as lease:
        assert numbers[0] < numbers[1] < lease.fencing


async def test_a_refused_write_stops_the_commit_although_its_error_was_dropped(router):
    async def order(transaction):
        transaction.put("order", b"1")
        with suppress(RuntimeError):  # As in a task that nobody awaits.
            await router.put("audit", b"1")

    with pytest.raises(RuntimeError, match="would commit on its own"):
        await router.transact(order)
    assert await router.get_many(["order", "audit"]) == {}
