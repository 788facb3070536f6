"""A proxy takes a large request at once and forwards it slowly, so the client's own socket shows no progress."""

import socket
from contextlib import closing

import anyio
import pytest

from shardraft.requests import WriteRequest
from shardraft.tunnel.urls import TunnelUrl
from shardraft.tunnel.websocket import ServerWebSocket
from shardraft.wire.client import decode_request, encode_reply
from shardraft.wire.hello import HelloReply, encode_hello_reply
from shardraft_router.runtime.dialing import Destinations
from tests.router.cluster import CLUSTER_ID
from tests.router.server import has_arrived
from tests.router.test_slow_links import PIECE_BYTES, SILENCE_US, Client, Host

pytestmark = [pytest.mark.trio, pytest.mark.replaces_code]


class ProxiedHost(Host):
    def __init__(self):
        super().__init__()
        self._websocket = ServerWebSocket()
        self.in_proxy = b""

    def answer(self):
        if self.connection is None:
            if not has_arrived(self.listener):
                return []
            self.connection, _ = self.listener.accept()
            self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while has_arrived(self.connection):
            data = self.connection.recv(1 << 20)
            assert data, "the client gave up"
            self.in_proxy += data
        piece, self.in_proxy = self.in_proxy[:PIECE_BYTES], self.in_proxy[PIECE_BYTES:]
        frames, output = self._decoder.feed(self._websocket.open(piece)), b""
        if frames and not self._said_hello:
            frames, self._said_hello = [], True
            output = encode_hello_reply(HelloReply(cluster_id=CLUSTER_ID, host=1, tier=0))
        requests = [decode_request(frame) for frame in frames]
        output += b"".join(encode_reply(self.cluster.answer(self.endpoint, request)) for request in requests)
        self.connection.sendall(self._websocket.seal(output))
        return [type(request) for request in requests]


async def test_a_large_put_passes_a_slow_second_hop_at_the_first_attempt(monkeypatch):
    monkeypatch.setattr("shardraft.tunnel.websocket.PROGRESS_SECONDS", 0)  # Only the client's clock is simulated.
    monkeypatch.setattr(Destinations, "_url_for", lambda _, endpoint: TunnelUrl.parse(f"http://{endpoint}"))
    with closing(ProxiedHost()) as host, anyio.fail_after(60):
        client = Client(host, monkeypatch)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(client.router.put, b"key", bytes(1 << 20))
            while WriteRequest not in host.answer():
                await anyio.wait_all_tasks_blocked()
                if host.in_proxy:
                    client.pass_time(SILENCE_US // 8)
        assert client.router.writes_retried == 0
        assert client.passed_us > 4 * SILENCE_US
        await client.driver.close()
