"""The socket on which a gateway listens."""

import socket

from shardraft.server.processes.gateway import listen_for_http
from shardraft.types import Endpoint


def test_a_connection_that_arrives_before_the_gateway_has_started_does_not_delay_small_responses():
    with (
        listen_for_http(Endpoint("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
