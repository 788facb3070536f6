"""Opening and closing a router: the guarantees of its context manager, and where it must not be used."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable

import anyio
import pytest
import trio

from shardraft.errors import InvalidArgument, ShardraftError, Unavailable
from shardraft.requests import (
    AddressRequest,
    ClientRequest,
    CompactRequest,
    MapRequest,
    StatusRequest,
    TransferRequest,
    WriteRequest,
)
from shardraft_router import Router, open_router
from shardraft_router.runtime.async_driver import AsyncConnection
from tests.router.server import FakeServer, serving


@pytest.fixture
async def server() -> AsyncIterator[FakeServer]:
    async with serving(shards=1) as server:
        yield server


@pytest.mark.anyio
@pytest.mark.parametrize("error", [ValueError("mine"), KeyboardInterrupt(), ExceptionGroup("mine", [KeyError(1)])])
async def test_an_error_in_the_body_propagates_unwrapped(server: FakeServer, error: BaseException) -> None:
    async def body() -> None:
        async with open_router(server.endpoints) as router:
            await router.put(b"key", b"value")
            raise error

    with pytest.raises(type(error)) as raised:
        await body()
    assert raised.value is error


@pytest.mark.anyio
async def test_an_error_of_a_call_propagates_unwrapped() -> None:
    with pytest.raises(InvalidArgument):
        async with open_router("127.0.0.1:1") as router:
            await router.put(b"", b"value")


@pytest.mark.anyio
async def test_a_cancellation_of_the_body_propagates(server: FakeServer) -> None:
    with anyio.CancelScope() as scope:
        async with open_router(server.endpoints) as router:
            await router.get(b"key")
            scope.cancel()
            await anyio.sleep_forever()
    assert scope.cancelled_caught


class InterruptedOnce(trio.abc.SocketFactory):
    """A socket factory that raises ``KeyboardInterrupt`` in the first attempt to connect."""

    def __init__(self) -> None:
        self.attempts = 0

    def socket(
        self,
        family: int = -1,
        type: int = -1,  # noqa: A002  # The base class uses this name.
        proto: int = -1,
    ) -> trio.socket.SocketType:
        self.attempts += 1
        if self.attempts == 1:
            raise KeyboardInterrupt
        trio.socket.set_custom_socket_factory(None)
        return trio.socket.socket(family, type, proto)


def test_ctrl_c_while_connecting_is_raised_in_the_main_task_and_the_router_continues() -> None:
    events = []

    async def program() -> None:
        async with serving(shards=1) as server, open_router(server.endpoints) as router:
            factory = InterruptedOnce()
            trio.socket.set_custom_socket_factory(factory)
            with trio.fail_after(5):
                try:
                    await trio.sleep_forever()
                except KeyboardInterrupt:
                    events.append("the program goes on")
                await router.put(b"key", b"value")
                assert await router.get(b"key") == b"value"
            assert factory.attempts == 2

    trio.run(program)
    assert events == ["the program goes on"]


@pytest.mark.anyio
async def test_opening_does_not_wait_for_a_connection() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(1):
        async with open_router([f"127.0.0.1:{silent.getsockname()[1]}"]):
            pass


@pytest.mark.anyio
async def test_a_router_closes_its_connections(server: FakeServer) -> None:
    async with open_router(server.endpoints) as router:
        await router.status()
        await server.connections(3)
    await server.connections(0)


@pytest.mark.anyio
async def test_calls_of_other_tasks_end_when_the_router_is_closed(server: FakeServer) -> None:
    errors: list[ShardraftError] = []

    async def put(router: Router) -> None:
        try:
            await router.put(b"key", b"value")
        except Unavailable as error:
            errors.append(error)

    async with anyio.create_task_group() as tasks, open_router(server.endpoints) as router:
        server.silent = lambda endpoint, request: isinstance(request, WriteRequest)
        tasks.start_soon(put, router)
        await server.seen(WriteRequest)
    (error,) = errors
    assert error.applied == "unknown"
    assert "closed" in str(error)


@pytest.mark.sweep
@pytest.mark.anyio
@pytest.mark.parametrize("moment", ["at once", "when a host was asked"])
@pytest.mark.parametrize(
    ("kind", "call"),
    [
        (MapRequest, lambda router: router.status()),
        (StatusRequest, lambda router: router.status()),
        (MapRequest, lambda router: router.learners()),
        (CompactRequest, lambda router: router.admin.compact(1, 1)),
        (TransferRequest, lambda router: router.admin.transfer(1, 1)),
        (AddressRequest, lambda router: router.admin.set_address(1, "127.0.0.1:7001")),
    ],
    ids=["status", "status of a host", "learners", "snapshot", "transfer", "place"],
)
async def test_administrative_calls_fail_when_the_router_is_closed(
    server: FakeServer, kind: type[ClientRequest], call: Callable[[Router], Awaitable[object]], moment: str
) -> None:
    ended: list[Unavailable] = []

    async def ask(router: Router) -> None:
        with pytest.raises(Unavailable, match="the Router closed while the call was in flight") as closed:
            await call(router)
        ended.append(closed.value)

    with anyio.fail_after(5):
        async with anyio.create_task_group() as tasks, open_router(server.endpoints) as router:
            await router.put(b"key", b"value")
            server.silent = lambda endpoint, request: isinstance(request, kind)
            asked = len([request for _, request in server.requests if isinstance(request, kind)])
            tasks.start_soon(ask, router)
            if moment == "at once":
                await anyio.wait_all_tasks_blocked()
            else:
                await server.seen(kind, asked + 1)
    assert len(ended) == 1
    assert ended[0].applied == ("unknown" if kind in (CompactRequest, TransferRequest, AddressRequest) else "no")


@pytest.mark.anyio
async def test_closing_during_the_retry_of_an_administrative_call_reports_an_unknown_outcome(
    server: FakeServer,
) -> None:
    ended: list[Unavailable] = []

    def lose(endpoint: str, request: ClientRequest) -> bool:
        if isinstance(request, CompactRequest):
            server.closed.add(endpoint)
        return isinstance(request, CompactRequest)

    async def ask(router: Router) -> None:
        with pytest.raises(Unavailable) as closed:
            await router.admin.compact(1, 1)
        ended.append(closed.value)

    async with anyio.create_task_group() as tasks, open_router(server.endpoints) as router:
        await router.status()
        server.lose_reply = lose
        tasks.start_soon(ask, router)
        await server.connections(2)  # The host has closed its connection, and the router keeps retrying.
    assert ended[0].applied == "unknown"


@pytest.mark.anyio
async def test_using_a_closed_router_raises_runtime_error(server: FakeServer) -> None:
    async with open_router(server.endpoints) as router:
        await router.put(b"key", b"value")
    with pytest.raises(RuntimeError, match="closed"):
        await router.get(b"key")
    with pytest.raises(RuntimeError, match="closed"):
        router.scan()


@pytest.mark.anyio
async def test_a_router_can_be_entered_again_and_closes_with_its_outermost_block(server: FakeServer) -> None:
    shared = open_router(server.endpoints)
    for _ in range(2):
        async with shared as router:
            async with shared:
                await shared.put(b"key", b"value")
            assert await router.get(b"key") == b"value"
        await server.connections(0)


@pytest.mark.anyio
async def test_using_a_router_in_another_thread_raises_runtime_error(server: FakeServer, anyio_backend: str) -> None:
    async with open_router(server.endpoints) as router:

        async def get() -> None:
            await router.get(b"key")

        with pytest.raises(RuntimeError, match=r"another (thread|event loop)"):
            await anyio.to_thread.run_sync(lambda: anyio.run(get, backend=anyio_backend))
        assert await router.get(b"key") is None


@pytest.mark.anyio
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # Other tests leave idle worker threads.
async def test_using_a_router_in_a_forked_child_raises_runtime_error(server: FakeServer) -> None:
    async with open_router(server.endpoints) as router:
        await router.put(b"key", b"value")
        child = os.fork()
        if child == 0:
            code = 1
            try:
                router.get(b"key").send(None)
            except RuntimeError as error:
                code = 0 if "parent process" in str(error) else 2
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        assert await router.get(b"key") == b"value"


@pytest.mark.replaces_code
@pytest.mark.anyio
async def test_a_bug_in_the_core_is_raised_to_every_caller_and_stops_the_router(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(now_us: int) -> None:
        raise ZeroDivisionError("a bug")

    async def body() -> None:
        async with open_router(server.endpoints) as router:
            await router.put(b"key", b"value")
            monkeypatch.setattr(router._driver.core, "flush", broken)
            with pytest.raises(Unavailable, match="the Router failed"):
                await router.get(b"key")
            with pytest.raises(RuntimeError, match="the Router failed"):
                await router.get(b"key")

    with pytest.raises(ExceptionGroup) as raised:
        await body()
    assert raised.group_contains(ZeroDivisionError)


@pytest.mark.parametrize(
    ("endpoints", "options", "error"),
    [
        ("nonsense", {}, InvalidArgument),
        ([], {}, InvalidArgument),
        ("h:1", {"timeout_seconds": 0}, InvalidArgument),
        ("h:1", {"timeout_seconds": 61}, InvalidArgument),
        ("h:1", {"in_flight_max": 0}, InvalidArgument),
        ("h:1", {"in_flight_max": 1.5}, InvalidArgument),
    ],
)
def test_invalid_arguments_are_rejected_immediately(
    endpoints: str | list[str], options: dict[str, float], error: type[Exception]
) -> None:
    with pytest.raises(error):
        open_router(endpoints, **options)  # type: ignore[arg-type]


def modules_after(code: str) -> set[str]:
    script = f"import sys\n{code}\nprint(*sys.modules)"
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    return set(ran.stdout.split())


@pytest.mark.heavy
def test_the_core_loads_neither_an_event_loop_nor_a_codec() -> None:
    loaded = modules_after("import shardraft_router.core")
    assert not loaded & {"anyio", "trio", "asyncio", "capnp", "lmdb"}
    assert "shardraft_router.core.core" in loaded


@pytest.mark.slow
def test_an_asyncio_program_does_not_load_trio() -> None:
    code = """
import asyncio
from shardraft_router import open_router
async def main():
    async with open_router("127.0.0.1:1"): pass
asyncio.run(main())
"""
    loaded = modules_after(code)
    assert "trio" not in loaded
    assert "lmdb" not in loaded


def test_every_public_name_can_be_loaded() -> None:
    import shardraft_router

    for name in shardraft_router.__all__:
        assert getattr(shardraft_router, name) is not None
    assert set(shardraft_router.__all__) <= set(dir(shardraft_router))
    with pytest.raises(AttributeError):
        shardraft_router.no_such_name  # noqa: B018  # Looking it up is the test.


@pytest.mark.anyio
async def test_a_connection_that_was_released_during_its_hello_is_not_used(server: FakeServer) -> None:
    async with open_router(server.endpoints) as router:
        await router.put(b"key", b"value")
        late = AsyncConnection("127.0.0.1:1", router._driver)
        router._driver.connected(late, 101, 1)
        assert not router._core._links.at(late.endpoint).up
