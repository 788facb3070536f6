"""Locks, registrations and global routers of the async client across tasks and event loops."""

import asyncio
import contextlib
import gc
import os
import runpy
import signal
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import anyio
import pytest

from shardraft import testing
from shardraft.gateway import Gateway
from shardraft_router import LeaseLost, Unavailable, open_router
from tests.process.test_locks import LONG, wait_for_contenders
from tests.rules import ROOT

both_loops = pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=1, config={"limits": {"sessions_max": 10}}) as running:
        yield running


@pytest.fixture
def router(cluster):
    return open_router(cluster.endpoints, timeout_seconds=30)


async def lose(router, lease):
    await router.delete(lease.key)
    await lease.put(lease.key + b"/late", b"")


async def lose_quietly(router, lease):
    with contextlib.suppress(LeaseLost):
        await lose(router, lease)


async def lose_in_another_task(router, lease):
    await asyncio.create_task(lose_quietly(router, lease))


async def lose_and_keep_the_error(router, lease):
    try:
        await lose(router, lease)
    except LeaseLost:
        await anyio.sleep_forever()


@pytest.mark.anyio
@pytest.mark.parametrize("body", [lose, lose_quietly, lose_in_another_task, lose_and_keep_the_error])
async def test_a_lost_lease_stops_its_body_once_and_cleanup_runs(router, body, monkeypatch):
    limit = 0.01 if body is lose_and_keep_the_error else LONG
    monkeypatch.setattr("shardraft_router.runtime.lease_scopes.CLEANUP_SECONDS_MAX", limit)
    cleaned = []

    async def hold():
        async with asyncio.timeout(60), router.lock("once", ttl_seconds=LONG) as lease:
            try:
                await body(router, lease)
                await anyio.sleep_forever()
            finally:
                for step in range(5):
                    await anyio.lowlevel.checkpoint()
                    cleaned.append(step)

    with pytest.raises(LeaseLost):
        await hold()
    assert (len(cleaned), asyncio.current_task().cancelling()) == (5, 0)


@pytest.mark.anyio
async def test_a_lost_lease_does_not_swallow_another_cancellation(router):
    async def hold():
        async with router.lock("twice", ttl_seconds=LONG) as lease:
            try:
                await lose_quietly(router, lease)
                await anyio.sleep_forever()
            finally:
                asyncio.current_task().cancel()
                await anyio.sleep_forever()

    (task,), _ = await asyncio.wait([asyncio.create_task(hold())])
    assert task.cancelled()


@pytest.mark.anyio
async def test_a_lock_block_can_exit_in_another_task_or_loop_or_by_garbage_collection(router):
    async def dependency():
        async with router.lock("moved", ttl_seconds=LONG) as lease:
            yield lease

    generator = dependency()
    await asyncio.ensure_future(anext(generator))
    await anext(generator, None)
    await wait_for_contenders(router, b"moved", 0)

    generator = dependency()
    await lose_quietly(router, await asyncio.ensure_future(anext(generator)))
    assert await router.get("absent") is None
    with pytest.raises(LeaseLost):
        await anext(generator)

    lease = await router.lock("moved", ttl_seconds=LONG).__aenter__()
    await asyncio.to_thread(asyncio.run, lease.__aexit__(None, None, None))
    await wait_for_contenders(router, b"moved", 0)

    await anext(dependency())
    await wait_for_contenders(router, b"moved", 0)


@contextlib.asynccontextmanager
async def wrapped(lock):
    async with contextlib.AsyncExitStack() as stack:
        yield await stack.enter_async_context(lock)


plain_and_wrapped = pytest.mark.parametrize("wrap", [lambda lock: lock, wrapped], ids=["plain", "wrapped"])


@both_loops
@plain_and_wrapped
@pytest.mark.anyio
async def test_a_generator_that_yields_in_its_block_may_change_tasks(router, wrap):
    async def rows():
        async with wrap(router.lock("rows", ttl_seconds=LONG)):
            try:
                raise KeyError
            except KeyError:  # Newer Pythons move handlers to the end of the bytecode.
                yield

    async def start():
        await anext(generator)

    generator = rows()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(start)
    await wait_for_contenders(router, b"rows", 1)
    await anext(generator, None)
    await wait_for_contenders(router, b"rows", 0)


@both_loops
@plain_and_wrapped
@pytest.mark.anyio
async def test_a_block_without_a_yield_is_interrupted_even_in_a_generator(router, wrap):
    async def coroutine():
        async with wrap(router.lock("ordinary", ttl_seconds=LONG)) as lease:
            await lose_quietly(router, lease)
            await anyio.sleep_forever()

    async def generator():
        async with contextlib.nullcontext():
            async with wrap(router.lock("ordinary", ttl_seconds=LONG)) as lease:
                await lose_quietly(router, lease)
                await anyio.sleep_forever()
            yield

    for run in (coroutine, generator().__anext__):
        with anyio.fail_after(60), pytest.raises(LeaseLost):
            await run()


@pytest.fixture
async def doomed_lease(router):
    with pytest.raises(LeaseLost):
        async with router.lock("fixture", ttl_seconds=LONG) as lease:
            yield lease


@pytest.mark.parametrize("anyio_backend", ["trio"])
@pytest.mark.anyio
async def test_a_lease_lost_in_a_fixture_does_not_cancel_the_test_runner(router, doomed_lease):
    await lose_quietly(router, doomed_lease)
    await anyio.lowlevel.checkpoint()
    with pytest.raises(LeaseLost):
        await router.get("absent")


@both_loops
@pytest.mark.filterwarnings("ignore:Async generator .* was garbage collected:ResourceWarning")
@pytest.mark.anyio
async def test_a_generator_in_a_reference_cycle_releases_its_lock(router):
    async def rows(_owner):
        async with router.lock("cycle", ttl_seconds=LONG):
            yield

    owner = []
    owner.append(rows(owner))
    await anext(owner[0])
    del owner
    gc.collect()
    await wait_for_contenders(router, b"cycle", 0)


@both_loops
@pytest.mark.anyio
async def test_acquire_transact_and_release_work_in_different_tasks(router):
    async def write(transaction):
        transaction.put("{tasks}/n", b"%d" % lease.fencing)

    lease = router.lock("tasks", ttl_seconds=LONG)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lease.acquire)
    await lease.transact(write)
    await lease.release()
    assert (int(await router.get("{tasks}/n")), await router.contenders("tasks")) == (lease.fencing, [])


@both_loops
@pytest.mark.anyio
async def test_closing_removes_waiters_and_registrations(cluster, router):
    async def wait(closing):
        with pytest.raises(Unavailable, match="closed"):
            await closing.lock("standby", ttl_seconds=LONG).acquire()

    async with router.lock("standby", ttl_seconds=LONG), router.register("a", b"up", ttl_seconds=LONG):
        async with anyio.create_task_group() as tasks, open_router(cluster.endpoints) as closing:
            await closing.register("b", b"up", ttl_seconds=LONG).start()
            tasks.start_soon(wait, closing)
            await wait_for_contenders(router, b"standby", 2)
        assert (len(await router.contenders("standby")), await router.get_many(["a", "b"])) == (1, {b"a": b"up"})
    assert await router.get("a") is None


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_global_router_serves_more_loops_than_a_shard_has_sessions(cluster, router, backend):
    counters = router.bucket("loops/")
    router.prefer(cluster.endpoint)
    with ThreadPoolExecutor(2) as pool:
        totals = pool.map(lambda _: anyio.run(counters.add, backend, backend=backend), range(15))
        assert sorted(totals) == list(range(1, 16))
    assert len(router._drivers.by_loop) <= 3
    with pytest.raises(RuntimeError, match="needs a running event loop"):
        router.lock("outside")


def test_a_loop_may_end_at_any_step_of_connecting_without_a_warning(router, recwarn):
    async def main(passes):
        call = asyncio.create_task(router.get("key"))
        for _ in range(passes):
            await anyio.lowlevel.checkpoint()
        call.cancel()

    for passes in range(20):
        asyncio.run(main(passes))
    gc.collect()
    # Only check the router's coroutines: it cannot prevent unawaited attempts inside anyio.connect_tcp.
    assert [str(each.message) for each in recwarn if "coroutine 'Async" in str(each.message)] == []


@pytest.mark.parametrize("make_mock", [mock.create_autospec, mock.AsyncMock])
def test_a_global_router_can_be_mocked_outside_an_event_loop(router, make_mock):
    fake = make_mock(spec=router)
    fake.get.return_value = b"mocked"
    assert asyncio.run(fake.get("key")) == b"mocked"


async def http_get(app, path):
    sent = []

    async def send(message):
        sent.append(message)

    scope = {"type": "http", "method": "GET", "path": path, "query_string": b"", "headers": [(b"host", b"localhost")]}
    await app(scope, anyio.sleep_forever, send)
    return sent[0]["status"], b"".join(message.get("body", b"") for message in sent)


def test_a_gateway_outlives_its_first_event_loop(cluster, router):
    asyncio.run(router.put("mounted", b"value"))
    gateway = Gateway(cluster.endpoint, takes_plain=True)
    for backend in ("asyncio", "asyncio", "trio"):
        assert anyio.run(http_get, gateway, "/v1/kv/mounted", backend=backend) == (200, b"value")


@pytest.mark.anyio
async def test_two_workers_of_the_fastapi_example_share_flags_limit_and_job(cluster, router, monkeypatch):
    example = ROOT / "examples" / "fastapi_service.py"
    assert len(example.read_text().splitlines()) < 80
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
    workers = [runpy.run_path(str(example)) for _ in range(2)]
    for worker in workers:  # The counts must be exact on a slow machine too.
        worker["count"].__globals__["COUNT_TIMEOUT_SECONDS"] = 30
    first, second, flags = workers[0]["app"], workers[1]["app"], workers[1]["flags"]
    for prefix in ("rate/", "greetings"):  # Another test runs the example on this cluster too.
        await router.delete_prefix(prefix, partial=True)
    async with asyncio.timeout(60), first.router.lifespan_context(first):
        async with second.router.lifespan_context(second):
            await wait_for_contenders(router, b"report", 2)
            assert await http_get(first, "/greet/Ada") == (200, b'"Hello, Ada"')
            version = flags.version
            await router.put("{flags}/shout", b"true")
            await flags.wait_for_change(version)
            assert await http_get(second, "/greet/Ada") == (200, b'"HELLO, ADA!"')
            assert [(await http_get(app, "/greet/Ada"))[0] for app in [first, second] * 5] == [200] * 8 + [429] * 2
        async with router.follow(key="{report}/latest") as reports:
            while (await anext(reports)).value != b"10 greetings so far":
                pass
    assert await router.contenders("report") == []


@pytest.mark.anyio
async def test_the_fastapi_example_waits_only_briefly_when_an_outage_begins(cluster, monkeypatch):
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoint)
    worker = runpy.run_path(str(ROOT / "examples" / "fastapi_service.py"))
    router = worker["router"]
    spy = worker["count"].__globals__["router"] = mock.Mock(wraps=router)
    async with router, worker["flags"]:
        os.kill(cluster.pids[1], signal.SIGSTOP)
        try:
            assert (await http_get(worker["app"], "/greet/Ada"))[0] == 200
        finally:
            os.kill(cluster.pids[1], signal.SIGCONT)
    assert sum(call.kwargs["timeout_seconds"] for call in spy.add.call_args_list) <= 0.5
