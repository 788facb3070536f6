"""Over real sockets, neither a slow link nor a busy event loop is mistaken for an unresponsive host."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import closing

import anyio
import pytest

from shardraft.requests import ClientRequest, WriteRequest
from shardraft.wire.client import CapnpBatchCodec, decode_request, encode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HelloReply, decode_hello, encode_hello_reply
from shardraft_router import Router
from shardraft_router.core import RouterLimits
from shardraft_router.runtime.async_driver import AsyncConnection, AsyncDriver
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import UNPOLLED_BYTES_MAX, Settings
from tests.router.cluster import CLUSTER_ID, FakeCluster
from tests.router.server import has_arrived

pytestmark = [pytest.mark.anyio, pytest.mark.replaces_code]

SILENCE_US = RouterLimits().silence_ms_max * 1000
PIECE_BYTES = 16 << 10


class Host:
    """A fake host that reads from its socket and replies only when the test calls ``answer``."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * PIECE_BYTES)
        self.endpoint = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.cluster = FakeCluster(hosts=1, shards=1, codec=CapnpBatchCodec(), addresses={1: self.endpoint})
        self.connection: socket.socket | None = None
        self._decoder = FrameDecoder(16 << 20)
        self._said_hello = False

    def answer(self) -> list[type[ClientRequest]]:
        """Read up to ``PIECE_BYTES``, reply to the complete requests, and return their types."""
        if self.connection is None:
            if not has_arrived(self.listener):
                return []
            self.connection, _ = self.listener.accept()
        if not has_arrived(self.connection):
            return []
        frames = self._decoder.feed(self.connection.recv(PIECE_BYTES))
        if frames and not self._said_hello:
            decode_hello(frames.pop(0))
            self.connection.sendall(encode_hello_reply(HelloReply(cluster_id=CLUSTER_ID, host=1, tier=0)))
            self._said_hello = True
        requests = [decode_request(frame) for frame in frames]
        for request in requests:
            self.connection.sendall(encode_reply(self.cluster.answer(self.endpoint, request)))
        return [type(request) for request in requests]

    def close(self) -> None:
        self.listener.close()
        if self.connection is not None:
            self.connection.close()


class Client:
    """A router whose clock the test can advance."""

    def __init__(self, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
        self.passed_us = 0
        monkeypatch.setattr("shardraft_router.runtime.driver.now_us", lambda: now_us() + self.passed_us)
        monkeypatch.setattr("shardraft_router.runtime.async_driver.now_us", lambda: now_us() + self.passed_us)
        self.driver = AsyncDriver(Settings((host.endpoint,), timeout_seconds=60, in_flight_max=8))
        self.driver.open()
        self.router = Router(self.driver)

    def pass_time(self, us: int) -> None:
        self.passed_us += us
        self.driver._time_changed.set()


@pytest.fixture
def host() -> Iterator[Host]:
    with closing(Host()) as host:
        yield host


@pytest.mark.slow
async def test_a_large_put_passes_a_slow_link_at_the_first_attempt(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    value = os.urandom(1 << 20)
    client = Client(host, monkeypatch)
    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(client.router.put, b"key", value)
            while WriteRequest not in host.answer():
                await anyio.wait_all_tasks_blocked()
                if client.driver.core.shard_map is not None:
                    client.pass_time(SILENCE_US // 8)
    assert host.cluster.applied == {value: 1}
    assert client.router.writes_retried == 0
    assert client.passed_us > 5 * SILENCE_US
    await client.driver.close()


async def test_a_reply_that_arrives_while_the_event_loop_is_blocked_prevents_a_retry(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Client(host, monkeypatch)
    with anyio.fail_after(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(client.router.put, b"key", b"value")
            while WriteRequest not in host.answer():
                await anyio.lowlevel.checkpoint()
            client.pass_time(2 * SILENCE_US)
    assert client.router.writes_retried == 0
    assert not has_arrived(host.listener)
    await client.driver.close()


@pytest.mark.parametrize(("size", "is_polled"), [(100, False), (UNPOLLED_BYTES_MAX, True)])
async def test_send_queues_are_polled_only_while_they_may_delay_requests(host, monkeypatch, size, is_polled):
    polls, poll = [], AsyncConnection.poll_send_queue
    monkeypatch.setattr(AsyncConnection, "poll_send_queue", lambda self, now: polls.append(now) or poll(self, now))
    client = Client(host, monkeypatch)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(client.router.put, b"key", bytes(size))
        while WriteRequest not in host.answer():
            await anyio.lowlevel.checkpoint()
    counts = []
    for _ in range(3):
        client.pass_time(SILENCE_US)
        await anyio.wait_all_tasks_blocked()
        counts.append(len(polls))
    assert bool(polls) == is_polled
    assert counts[0] == counts[-1]
    await client.driver.close()
