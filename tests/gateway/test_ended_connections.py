"""However and whenever a connection ends, nothing refers to it afterwards."""

import gc
import socket
import struct
import weakref
from contextlib import suppress
from random import Random

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.connection import Connection
from tests.eventually import eventually
from tests.gateway.access import outside_certificate, trusting, with_https
from tests.gateway.calling import TIMEOUT_SECONDS, Caller, head, served
from tests.gateway.exchanges import random_request, split
from tests.gateway.test_connection import WEBSOCKET

CONNECTIONS = 150
IMPATIENT = GatewayLimits(head_ms_max=300, body_silence_ms_max=300, idle_ms_max=1_000, unread_ms_max=1_000)
OTHER_REQUESTS = (
    head("GET", "/v1/watch?prefix=ended/&heartbeat=1"),
    head("POST", "/v1/locks/ended?wait=600&ttl=1"),
    head("GET", "/v1/kv/ended-large"),
    head("GET", "/raft", *WEBSOCKET),
    head("GET", "/raft", *WEBSOCKET[:2]),
    head("GET", "/", "Cookie: " + "c" * 40_000),
    head("GET", "/healthz") * 20,
    head("POST", "/v1/batch", "Content-Type: application/json", "Content-Length: 10"),
    b"not HTTP\r\n\r\n",
)


@pytest.fixture
def connections(monkeypatch):
    """The connections that something refers to."""
    alive = weakref.WeakSet()
    initialize = Connection.__init__
    monkeypatch.setattr(
        Connection, "__init__", lambda self, *arguments: alive.add(self) or initialize(self, *arguments)
    )
    return alive


def random_input(random):
    requests = [
        random.choice(OTHER_REQUESTS) if random.random() < 0.4 else random_request(random, "ended/").encode(random)
        for _ in range(random.choice((0, 1, 1, 2, 4)))
    ]
    data = b"".join(requests)
    return data[: random.choice((len(data), len(data) - 1, random.randint(0, len(data))))]


def use_and_end(caller, context, random):
    """Send random input, and end the connection in a random way. Returns a socket that the server must time out."""
    connection = caller.connect()
    with suppress(OSError):  # The server may end the connection first.
        if context is not None:
            is_shaken = random.random() < 0.9
            connection = context.wrap_socket(connection, server_hostname="127.0.0.1", do_handshake_on_connect=is_shaken)
            if not is_shaken:
                connection.setblocking(False)
                connection.do_handshake()
        connection.settimeout(0.02)
        data = random_input(random)
        for piece in split(random, data):
            connection.sendall(piece)
        if random.random() < 0.4:
            connection.recv(1)
    ending = random.choice(("close", "reset", "half-close", "garbage", "close_notify", "silence"))
    with suppress(OSError):
        if ending == "reset":
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        elif ending == "half-close":
            connection.shutdown(socket.SHUT_WR)
        elif ending == "garbage":
            socket.socket.send(connection, random.randbytes(40))
        elif ending == "close_notify" and context is not None:
            connection.unwrap()
    if ending in ("close", "reset"):
        connection.close()
    return connection


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_nothing_refers_to_a_connection_that_has_ended(cluster, connections, tmp_path, has_tls, seed):
    random, context = Random(seed), None
    gateway = Gateway(cluster.endpoints, limits=IMPATIENT, tunnel=True, takes_plain=True)
    if has_tls:
        folder = outside_certificate(tmp_path)
        gateway, context = with_https(gateway, folder), trusting(folder)
    with served(gateway) as plain:
        call = Caller(plain.port, context)
        eventually(lambda: call("PUT", "/v1/kv/ended-large", bytes(1 << 20)).status == 200)
        sockets = [use_and_end(plain, context, random) for _ in range(CONNECTIONS)]
        try:
            # Only a stream may outlast the timeouts.
            eventually(lambda: all(each.upgraded or each.active for each in list(connections) if not each.is_closed))
        finally:
            for each in sockets:
                each.close()
        # anyio and websockets keep some exceptions in reference cycles, which only a collection frees.
        eventually(lambda: gc.collect() >= 0 and not connections, within_seconds=TIMEOUT_SECONDS)
