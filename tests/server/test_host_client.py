"""The placement coordinator keeps one connection to each host, and never mixes up their replies."""

import socket
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio

from shardraft.config import HostConfig, TransportConfig
from shardraft.requests import AddressReply, MapRequest
from shardraft.server.network.host_client import HostClient, reply_in
from shardraft.server.options import LocalSockets, ServerOptions
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.transport.connection import Connection
from shardraft.types import Endpoint
from shardraft.wire.client import decode_request, encode_reply
from shardraft.wire.hello import HelloReply, encode_hello_reply
from tests.transport.streams import bound_endpoint

pytestmark = pytest.mark.trio
CLUSTER = b"c" * 16
TIMEOUT = "shardraft.server.network.host_client.REPLY_MS_MAX"


class Peer:
    """Host 2 and a client of it. The host waits for ``batch`` requests, and answers them in reverse order."""

    def __init__(self, nursery):
        options = ServerOptions(data_dir=Path(), host=1, listen=Endpoint("127.0.0.1", 1), join=(Endpoint("h", 1),))
        self.nursery, self.client = nursery, HostClient(options, bytes, nursery)
        self.host, self.batch, self.connections, self.closed = 2, 1, [], trio.Event()
        self.options, self.hello_lock = options, trio.Lock()

    async def listen(self):
        (listener,) = await self.nursery.start(partial(trio.serve_tcp, self.serve, 0, host="127.0.0.1"))
        self.shard_map = ShardMap.bootstrap(CLUSTER, (HostAddress(2, str(bound_endpoint(listener))),), 1)

    async def serve(self, stream):
        self.connections.append(Connection(stream, frame_bytes_max=4096, outbox_bytes_max=4096))
        await self.connections[-1].run(self._answer)
        self.closed.set()

    async def _answer(self, connection):
        await connection.receive_frames()
        async with self.hello_lock:
            connection.send(encode_hello_reply(HelloReply(cluster_id=CLUSTER, host=self.host)))
        waiting = []
        while frames := await connection.receive_frames():
            waiting += [decode_request(frame).request_id for frame in frames]
            for _ in range(len(waiting) if len(waiting) >= self.batch else 0):
                connection.send(encode_reply(AddressReply(waiting.pop())))

    async def ask(self, *hosts):
        """Return the request id in the reply of each host, or None if it sent none."""
        frames = await self.client.ask_all(self.shard_map, [(host, MapRequest(1)) for host in hosts])
        return [reply and reply.request_id for reply in map(reply_in, frames)]


@pytest.fixture
async def peer(nursery, monkeypatch):
    monkeypatch.setattr(TIMEOUT, 600_000)
    peer = Peer(nursery)
    await peer.listen()
    return peer


async def test_all_rounds_and_concurrent_requests_share_one_connection(peer):
    for _ in range(3):
        assert await peer.ask(2) == [1]
        peer.client.poll(600)
    peer.batch = 3
    assert await peer.ask(2, 9, 2, 2) == [1, None, 3, 4]
    assert len(peer.connections) == 1


@pytest.mark.parametrize("cause", ["restart", "idle", "new address", "timeout"])
async def test_a_connection_is_replaced_without_losing_the_next_request(peer, cause, monkeypatch):
    assert await peer.ask(2) == [1]
    if cause == "restart":
        peer.connections[0].close()
        await peer.closed.wait()
    elif cause == "idle":
        peer.client.poll(-1)
    elif cause == "new address":
        await peer.listen()
    else:
        with monkeypatch.context() as patch:
            patch.setattr(TIMEOUT, 1)
            patch.setattr(peer, "batch", 2)
            assert await peer.ask(2) == [None]
    assert await peer.ask(2) == [1]
    await peer.closed.wait()
    assert len(peer.connections) == 2


async def test_another_host_at_the_address_gets_no_request(peer):
    peer.host = 3
    assert await peer.ask(2) == [None]


async def test_a_handshake_may_take_longer_than_one_round(peer, monkeypatch):
    async with peer.hello_lock:
        with monkeypatch.context() as patch:
            patch.setattr(TIMEOUT, 20)
            while not peer.connections:
                assert await peer.ask(2) == [None]
    assert await peer.ask(2) == [1]
    assert len(peer.connections) == 1


async def test_a_handshake_that_hangs_times_out(peer, nursery):
    config = HostConfig(transport=TransportConfig(handshake_timeout_ms=20))
    peer.client = HostClient(attrs.evolve(peer.options, config=config), bytes, nursery)
    async with peer.hello_lock:
        assert await peer.ask(2) == [None]


async def test_the_host_is_found_among_the_addresses_of_its_name(peer, nursery, monkeypatch):
    other = Peer(nursery)
    other.host = 3
    await other.listen()

    async def find_addresses(_):
        return [Endpoint.of(each.shard_map.hosts[0].endpoint) for each in (other, peer)]

    monkeypatch.setattr("shardraft.transport.remote.find_addresses", find_addresses)
    assert await peer.ask(2) == [1]
    peer.connections.clear()
    assert (await peer.ask(2), peer.connections) == ([1], [])


async def test_a_local_store_reaches_itself_through_its_unix_socket(peer, nursery, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # An absolute path may be too long for a socket.
    unix = socket.create_server("socket", family=socket.AF_UNIX)
    own = Peer(nursery)
    await nursery.start(trio.serve_listeners, own.serve, [trio.SocketListener(trio.socket.from_stdlib_socket(unix))])
    listen = Endpoint.of(peer.shard_map.hosts[0].endpoint)
    options = attrs.evolve(peer.options, host=2, listen=listen, local=LocalSockets(unix, None))
    peer.client = HostClient(options, bytes, nursery)
    assert await peer.ask(2) == await peer.ask(2) == [1]
    assert (len(own.connections), len(peer.connections)) == (1, 0)
