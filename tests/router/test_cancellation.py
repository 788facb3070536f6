"""Cancelled calls, deadlines, and calls that wait for a call slot."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import anyio
import pytest

from shardraft.errors import DeadlineExceeded, InvalidArgument
from shardraft.requests import ClientRequest, ReadRequest, WriteRequest
from shardraft_router import Put, Router, Stale, open_router
from tests.router.server import FakeServer, serving

pytestmark = pytest.mark.anyio


@pytest.fixture
async def server() -> AsyncIterator[FakeServer]:
    async with serving(shards=1) as server:
        yield server


@pytest.fixture
async def router(server: FakeServer) -> AsyncIterator[Router]:
    async with open_router(server.endpoints, timeout_seconds=5) as router:
        await router.get(b"connected")
        yield router


async def test_a_call_cancelled_before_it_was_sent_is_never_applied(server: FakeServer) -> None:
    server.closed = set(server.endpoints)
    async with open_router(server.endpoints, timeout_seconds=5) as router:
        with anyio.move_on_after(0.05) as scope:
            await router.put(b"key", b"dropped")
        assert scope.cancelled_caught
        server.closed.clear()
        await router.put(b"key", b"kept")
    assert server.cluster.applied == {b"kept": 1}


async def test_cancelling_a_sent_call_does_not_affect_the_other_calls_of_its_batch(
    router: Router, server: FakeServer
) -> None:
    revisions: list[int] = []
    server.hold()

    async def put(value: bytes) -> None:
        revisions.append(await router.put(b"key", value))

    async with anyio.create_task_group() as tasks:
        with anyio.CancelScope() as scope:
            async with anyio.create_task_group() as cancelled:
                tasks.start_soon(put, b"before")
                cancelled.start_soon(put, b"abandoned")
                tasks.start_soon(put, b"after")
                await server.seen(WriteRequest)
                scope.cancel()
        server.release()
    assert len(set(revisions)) == 2
    assert server.cluster.applied == {b"before": 1, b"abandoned": 1, b"after": 1}


async def test_a_call_that_is_cancelled_right_after_its_reply_frees_its_slot() -> None:
    """When many reads complete at once, half of their tasks are woken later, and can be cancelled in between."""
    async with (
        serving(hosts=1, shards=1) as server,
        open_router(server.endpoints, timeout_seconds=5, in_flight_max=64) as router,
    ):
        await router.get(b"connected")
        finished = 0

        async def get(cancelled: anyio.CancelScope | None = None) -> None:
            nonlocal finished
            await router.read(b"key", Stale())
            finished += 1
            if cancelled is not None:
                cancelled.cancel()

        # A timer that is due can flush while the tasks start. Their reads then do not complete at once, so try again.
        for _ in range(100):
            finished = 0
            async with anyio.create_task_group() as tasks:
                for _ in range(64):
                    tasks.start_soon(get, tasks.cancel_scope)
            assert router._dispatcher.call_slots.free == 64
            if any(isinstance(request, ReadRequest) and len(request.keys) == 64 for _, request in server.requests):
                break
            await get()  # This reply follows those of the cancelled reads.
        else:
            pytest.fail("the reads never shared one request")
        assert 0 < finished <= 32
        finished = 0
        async with anyio.create_task_group() as tasks:
            for _ in range(64):
                tasks.start_soon(get)
        assert finished == 64
        assert router._dispatcher.call_slots.free == 64


async def test_a_batch_with_a_cancelled_call_is_still_retried_after_a_lost_connection(
    router: Router, server: FakeServer
) -> None:
    losses = iter([True])
    server.lose_reply = lambda endpoint, request: isinstance(request, WriteRequest) and next(losses, False)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(router.put, b"a", b"neighbour")
        with anyio.move_on_after(0):
            await router.put(b"b", b"cancelled")
    assert server.cluster.applied[b"neighbour"] == 1
    assert server.cluster.applied[b"cancelled"] <= 1


async def test_the_callers_scope_ends_a_call_before_its_timeout(router: Router, server: FakeServer) -> None:
    server.silent = lambda endpoint, request: isinstance(request, WriteRequest)
    with anyio.move_on_after(0.05) as scope:
        await router.put(b"key", b"value", timeout_seconds=5)
    assert scope.cancelled_caught


async def test_the_timeout_ends_a_call_before_the_callers_scope(router: Router, server: FakeServer) -> None:
    server.silent = lambda endpoint, request: isinstance(request, WriteRequest)
    with anyio.fail_after(5):
        with pytest.raises(DeadlineExceeded) as late:
            await router.put(b"key", b"value", timeout_seconds=0.05)
    assert late.value.applied == "unknown"


async def test_concurrent_calls_each_end_at_their_own_timeout(router: Router, server: FakeServer) -> None:
    server.silent = lambda endpoint, request: isinstance(request, WriteRequest)
    ended: list[float] = []

    async def put(timeout_seconds: float) -> None:
        with pytest.raises(DeadlineExceeded):
            await router.put(b"key", b"value", timeout_seconds=timeout_seconds)
        ended.append(timeout_seconds)

    async with anyio.create_task_group() as tasks:
        for timeout_seconds in (0.3, 0.1, 0.2):
            tasks.start_soon(put, timeout_seconds)
    assert ended == [0.1, 0.2, 0.3]


async def test_the_router_still_works_after_put_many_and_get_many_are_cancelled(
    router: Router, server: FakeServer
) -> None:
    items = {b"key %d" % number: b"value" for number in range(100)}
    server.hold()
    with anyio.move_on_after(0.05):
        await router.put_many(items)
    with anyio.move_on_after(0.05):
        await router.get_many(items)
    server.release()
    assert await router.get_many(items) == items


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_call_can_be_cancelled_with_asyncio_wait_for_and_task_cancel(
    router: Router, server: FakeServer
) -> None:
    server.silent = lambda endpoint, request: isinstance(request, WriteRequest | ReadRequest)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(router.put(b"key", b"abandoned"), 0.05)
    task = asyncio.ensure_future(router.get(b"key"))
    await server.seen(ReadRequest, 2)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    server.silent = lambda endpoint, request: False
    assert await router.get(b"key") == b"abandoned"


# --- call slots


async def test_calls_above_in_flight_max_wait_for_a_slot(server: FakeServer) -> None:
    done: list[int] = []
    async with open_router(server.endpoints, timeout_seconds=60, in_flight_max=2) as router:
        await router.get(b"connected")
        server.hold()

        async def put(number: int) -> None:
            await router.put(b"key", b"%d" % number)
            done.append(number)

        async with anyio.create_task_group() as tasks:
            for number in range(7):
                tasks.start_soon(put, number)
            await server.seen(WriteRequest)
            if operations_sent(server) < 2:  # The two puts need not share a request.
                await server.seen(WriteRequest, 2)
            await anyio.wait_all_tasks_blocked()
            assert operations_sent(server) == 2
            server.release()
    assert sorted(done) == list(range(7))


def operations_sent(server: FakeServer) -> int:
    requests = [request for _, request in server.requests if isinstance(request, WriteRequest)]
    return sum(len(server.cluster.codec.decode_batch(request.payload).kinds) for request in requests)


async def test_a_call_that_never_gets_a_slot_is_not_applied(server: FakeServer) -> None:
    async with open_router(server.endpoints, timeout_seconds=5, in_flight_max=1) as router:
        await router.get(b"connected")
        server.hold()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(router.put, b"key", b"first")
            await server.seen(WriteRequest)
            with pytest.raises(DeadlineExceeded) as late:
                await router.put(b"key", b"never", timeout_seconds=0.05)
            assert late.value.applied == "no"
            with anyio.move_on_after(0.05) as scope:
                await router.put(b"key", b"never")
            assert scope.cancelled_caught
            server.release()
        await router.put(b"key", b"last")
    assert server.cluster.applied == {b"first": 1, b"last": 1}


async def test_a_slot_that_a_rejected_call_does_not_use_passes_to_the_next_waiter(server: FakeServer) -> None:
    async with open_router(server.endpoints, timeout_seconds=5, in_flight_max=1) as router:
        await router.get(b"connected")
        server.hold()
        refused: list[bytes] = []

        async def put(key: bytes) -> None:
            try:
                await router.put(key, b"value")
            except InvalidArgument:
                refused.append(key)

        async with anyio.create_task_group() as tasks:
            for key in (b"first", b"", b"", b"last"):
                tasks.start_soon(put, key)
                await anyio.wait_all_tasks_blocked()
            server.release()
    assert refused == [b"", b""]
    assert server.cluster.stored(b"last") is not None


async def test_a_call_that_waits_for_a_slot_is_not_overtaken_by_later_calls(server: FakeServer) -> None:
    """A task whose call has just completed makes its next call before the waiter that got its slot can run."""
    order: list[int] = []
    async with open_router(server.endpoints, timeout_seconds=5, in_flight_max=1) as router:
        await router.get(b"connected")

        async def put(number: int) -> None:
            for _ in range(10):
                await router.put(b"key", b"%d" % number)
                order.append(number)

        async with anyio.create_task_group() as tasks:
            for number in range(3):
                tasks.start_soon(put, number)
    assert order == order[:3] * 10
    assert sorted(order[:3]) == [0, 1, 2]


CALLS: dict[str, Callable[[Router], Awaitable[object]]] = {
    "put": lambda router: router.put(b"key", b"value"),
    "refused put": lambda router: router.put(b"", b"value"),
    "get": lambda router: router.get(b"key"),
    "put many": lambda router: router.put_many({b"%d" % number: b"value" for number in range(20)}),
    "get many": lambda router: router.get_many([b"%d" % number for number in range(20)]),
    "batch": lambda router: router.batch([Put(b"{a}1", b""), Put(b"{a}2", b"")]),
    "refused batch": lambda router: router.batch([Put(b"key", b""), Put(b"", b"")]),
    "batch of several shards": lambda router: router.batch([Put(b"%d" % number, b"") for number in range(20)]),
    "scan": lambda router: anext(router.scan(), None),
    "scan in order": lambda router: anext(router.scan(ordered=True), None),
    "status": lambda router: router.status(),
    "learners": lambda router: router.learners(),
    "snapshot": lambda router: router.admin.compact(1, 1),
    "place": lambda router: router.admin.set_address(1, "127.0.0.1:7001"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_a_call_frees_its_slot_however_it_ends(call: Callable[[Router], Awaitable[object]]) -> None:
    async with (
        serving(shards=4) as server,
        open_router(server.endpoints, timeout_seconds=5, in_flight_max=1) as router,
    ):
        await router.put(b"key", b"value")

        async def tried(scope: anyio.CancelScope) -> None:
            with scope, contextlib.suppress(InvalidArgument):
                await call(router)

        await tried(anyio.CancelScope())
        cancelled = anyio.CancelScope()
        cancelled.cancel()
        await tried(cancelled)
        server.hold()
        async with anyio.create_task_group() as tasks:
            scopes = [anyio.CancelScope() for _ in range(3)]  # One call is sent, and the others wait for a slot.
            for scope in scopes:
                tasks.start_soon(tried, scope)
            await anyio.wait_all_tasks_blocked()
            for scope in scopes:
                scope.cancel()
        server.release()
        assert await router.get(b"key") == b"value"
        assert router._dispatcher.in_flight == 0


async def test_a_silent_cluster_does_not_leak_calls(server: FakeServer) -> None:
    def only_maps(endpoint: str, request: ClientRequest) -> bool:
        return isinstance(request, WriteRequest | ReadRequest)

    async with open_router(server.endpoints, timeout_seconds=0.05, in_flight_max=10) as router:
        await router.get(b"connected", timeout_seconds=5)
        server.silent = only_maps
        for _ in range(4):
            async with anyio.create_task_group() as tasks:
                for number in range(10):
                    tasks.start_soon(late_put, router, b"key %d" % number)
        server.silent = lambda endpoint, request: False
        assert await router.get(b"key 0", timeout_seconds=5) is not None


async def late_put(router: Router, key: bytes) -> None:
    with pytest.raises(DeadlineExceeded):
        await router.put(key, b"value")
