"""A connection that is closed, dropped or cancelled at any step of its life affects nothing else."""

import asyncio
import itertools
import types

import anyio
import pytest
import trio

from shardraft.requests.error_texts import RESTORED_FROM_BACKUP, THIS_IS_CLUSTER
from shardraft_router import blocking, open_router
from shardraft_router.blocking.connection import PolledConnection
from shardraft_router.runtime.async_driver import AsyncConnection
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import (
    RESTART_SECONDS_MIN,
    RESTORED_RETRY_SECONDS,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
)
from tests.router.server import serving

pytestmark = pytest.mark.anyio


def close(driver, endpoint):
    """Close the connection, as the core does when it no longer needs it, and then need it again."""
    wanted = list(driver._connections)
    driver._connect_to([each for each in wanted if each != endpoint])
    driver._connect_to(wanted)


def drop(driver, endpoint):
    """Drop the connection, as the core does when a host stays silent."""
    driver.core.host_disconnected(endpoint, now_us(), "it is silent")
    driver._connections[endpoint].drop()
    driver.dispatcher.flush_soon()


class Interruption:
    """Calls ``action`` before step number ``step`` of the first connection to ``endpoint``."""

    def __init__(self, endpoint, step, action):
        self.endpoint, self.steps_left, self.action = endpoint, step, action
        self.connection = None
        self.has_happened = False

    def step(self, connection, driver):
        if self.connection is None and connection.endpoint == self.endpoint:
            self.connection = connection
        if connection is self.connection and not driver.is_closing:
            self.steps_left -= 1
            if self.steps_left == -1:
                self.has_happened = True
                self.action(driver, self.endpoint)


@pytest.fixture
def interruptions(monkeypatch):
    """A list whose last ``Interruption`` applies to the connections of both drivers."""
    planned = []
    run, tick, ready = AsyncConnection.run, PolledConnection.tick, PolledConnection.ready

    @types.coroutine
    def stepping(connection):
        coroutine, interruption = run(connection), planned[-1]
        resume, argument = coroutine.send, None
        while True:
            interruption.step(connection, connection._owner)
            try:
                trap = resume(argument)
            except StopIteration:
                return
            try:
                resume, argument = coroutine.send, (yield trap)
            except BaseException as error:
                resume, argument = coroutine.throw, error

    async def run_in_steps(connection):
        await stepping(connection)

    def then_step(method):
        def wrapper(connection, *arguments):
            method(connection, *arguments)
            planned[-1].step(connection, connection._driver)

        return wrapper

    monkeypatch.setattr(AsyncConnection, "run", run_in_steps)
    monkeypatch.setattr(PolledConnection, "tick", then_step(tick))
    monkeypatch.setattr(PolledConnection, "ready", then_step(ready))
    return planned


async def at_every_step(interruptions, action, program):
    """Run ``program`` once for each step of a connection's life, until it ends before it is interrupted."""
    for step in itertools.count():
        async with serving(hosts=1, shards=1) as server:
            interruptions.append(Interruption(server.endpoints[0], step, action))
            await program(server)
            with anyio.fail_after(30):
                await server.connections(0)
            assert set(server.cluster.applied.values()) <= {1}
        if not interruptions[-1].has_happened:
            break
    assert step > 3


async def put_twice(server):
    async with open_router(server.endpoints, timeout_seconds=30) as router:
        for value in (b"first", b"second"):
            await router.put(b"key", value)
        assert await router.get(b"key") == b"second"
        assert not router._driver.is_closing


@pytest.mark.sweep
@pytest.mark.parametrize("action", [close, drop])
async def test_an_async_router_outlives_a_connection(interruptions, action):
    await at_every_step(interruptions, action, put_twice)


@pytest.mark.parametrize("anyio_backend", ["trio"])
@pytest.mark.parametrize("action", [close, drop])
async def test_a_blocking_router_outlives_a_connection(interruptions, action):
    def program(endpoints):
        with blocking.open_router(endpoints, timeout_seconds=30) as router:
            for value in (b"first", b"second"):
                router.put(b"key", value)
            assert router.get(b"key") == b"second"

    await at_every_step(interruptions, action, lambda server: anyio.to_thread.run_sync(program, server.endpoints))


async def test_an_event_loop_may_end_at_any_step_of_a_connection(interruptions, anyio_backend):
    """The loop cancels the tasks of a router that was never closed."""
    scopes, drivers = [], []

    async def main(endpoints):
        router = open_router(endpoints, timeout_seconds=30)
        with anyio.CancelScope() as scope:
            scopes.append(scope)
            drivers.append(router._driver)
            await router.put(b"key", b"value")

    def program(endpoints):
        trio.run(main, endpoints) if anyio_backend == "trio" else asyncio.run(main(endpoints))

    await at_every_step(
        interruptions,
        lambda *_: scopes[-1].cancel(),
        lambda server: anyio.to_thread.run_sync(program, server.endpoints),
    )
    assert all(driver.dispatcher.closed and driver.fault is None for driver in drivers)


async def test_a_lost_host_is_dialed_less_often_while_another_is_connected():
    async with serving(hosts=2) as server, open_router(server.endpoints) as router:
        await router.put_many({f"key/{number}": b"" for number in range(32)})
        driver, (first, second) = router._driver, server.endpoints
        driver.disconnected(driver._connections[first], "it was killed")
        assert driver.retry_seconds(1, first) <= RETRY_SECONDS_MIN
        assert driver.retry_seconds(2, first) >= RESTART_SECONDS_MIN / 2
        driver.disconnected(driver._connections[second], "it was killed")
        assert driver.retry_seconds(2, first) <= 2 * RETRY_SECONDS_MIN


async def test_a_restored_cluster_that_refuses_the_router_is_dialed_rarely():
    refusal = f"{THIS_IS_CLUSTER} 01{RESTORED_FROM_BACKUP}02"
    async with serving(hosts=1) as server, open_router(server.endpoints) as router:
        await router.put("key", b"")
        driver, (endpoint,) = router._driver, server.endpoints
        driver.disconnected(driver._connections[endpoint], refusal)
        assert RESTORED_RETRY_SECONDS / 2 <= driver.retry_seconds(1, endpoint) <= RESTORED_RETRY_SECONDS
        # The restored host has stopped, so the router's own cluster may be about to return.
        driver.disconnected(driver._connections[endpoint], "Connection refused")
        assert driver.retry_seconds(100, endpoint) <= RETRY_SECONDS_MAX
