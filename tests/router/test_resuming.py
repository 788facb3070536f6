"""Both clients notice broken sockets and jumps of the wall clock before they write."""

from __future__ import annotations

import socket
import time
from contextlib import closing

import pytest

from shardraft.requests import MapRequest, WriteRequest
from shardraft_router import blocking, open_router
from shardraft_router.runtime.dispatcher import CLOCK_JUMP_SECONDS
from tests.blocking.test_router import driver_of
from tests.blocking.threaded_server import ThreadedServer
from tests.router.server import serving

JUMPS = [2 * CLOCK_JUMP_SECONDS, -2 * CLOCK_JUMP_SECONDS]


@pytest.mark.anyio
async def test_a_write_gets_a_new_session_before_the_event_loop_has_polled_the_broken_socket():
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        for _ in range(5):
            await router.put("key", b"value")
            for each in router._driver.sockets:
                each.shutdown(socket.SHUT_RDWR)
            router._driver._socket_check_us = 0
        assert len({batch.session for batch in server.cluster.batches}) == 5
        assert router._driver.core.writes_retried == 0


@pytest.mark.anyio
@pytest.mark.parametrize("jump_seconds", JUMPS)
async def test_the_async_client_confirms_its_connection_after_the_wall_clock_has_jumped(jump_seconds):
    async with serving(hosts=1, shards=1) as server, open_router(server.endpoints) as router:
        await router.put("key", b"before")
        server.requests.clear()
        router._driver.dispatcher.wall_clock = lambda: time.time() + jump_seconds
        await router.put("key", b"after")
        assert [type(request) for _, request in server.requests] == [MapRequest, WriteRequest]


@pytest.mark.parametrize("jump_seconds", JUMPS)
def test_the_blocking_client_sends_no_write_on_a_socket_that_only_looks_alive(jump_seconds):
    """In a compiled build, the first writes open the fast path."""
    with closing(ThreadedServer(None)) as server, blocking.open_router(server.endpoints) as router:
        for _ in range(20):
            router.put("key", b"before")
        with server.lock:
            server.peers.clear()  # The server closes each of these connections when it next receives a request.
            server.cluster.expire_sessions()
        driver_of(router).dispatcher.wall_clock = lambda: time.time() + jump_seconds
        router.put("key", b"after")
        assert server.cluster.applied[b"after"] == 1
