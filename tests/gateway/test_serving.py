"""The loop of the gateway's own server: its rounds, a lack of descriptors, and a graceful stop."""

import errno
import socket
from types import SimpleNamespace
from unittest.mock import Mock

from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.serving import SERVED_AT_ONCE, GatewayServer
from tests.eventually import eventually
from tests.gateway.calling import head, read_response, served


def test_each_ready_socket_has_one_turn_before_any_has_a_second():
    server, turns = GatewayServer(Gateway(takes_plain=True)), []
    sockets = range(2 * SERVED_AT_ONCE + 1)
    keys = [SimpleNamespace(data=Mock(on_ready=lambda _, each=each: turns.append(each))) for each in sockets]
    server._selector, server._connections = Mock(select=lambda _: [(key, 1) for key in keys]), Mock()
    server._serve_ready()
    assert (len(turns), server._connections.is_behind) == (SERVED_AT_ONCE, True)
    for _ in range(3):
        server._serve_ready()
    assert turns == [*sockets, *range(SERVED_AT_ONCE)]


def test_the_server_accepts_again_after_it_was_out_of_descriptors(call, monkeypatch):
    accept, errors = socket.socket.accept, [OSError(errno.EMFILE, "Too many open files")]

    def accept_or_fail(listener):
        if errors:
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", accept_or_fail)
    assert (call("GET", "/healthz").status, errors) == (200, [])


def test_a_stop_waits_for_a_request_in_flight(cluster, monkeypatch):
    stop = GatewayServer._stop

    async def stop_and_finish_the_body(server, listeners):
        connection.sendall(b"v")  # The server reads this only after it has begun to stop.
        await stop(server, listeners)

    monkeypatch.setattr("shardraft.gateway.serving.STOP_SECONDS_MAX", 60)
    monkeypatch.setattr(GatewayServer, "_stop", stop_and_finish_the_body)
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(body_silence_ms_max=60_000), takes_plain=True)
    with served(gateway) as call:
        connection = call.connect(head("PUT", "/v1/kv/stopping", "Content-Length: 1"))
        eventually(lambda: gateway.usage.requests == 1)
    with connection:
        response = read_response(connection)
    assert (response.status, response.headers["connection"]) == (200, "close")
