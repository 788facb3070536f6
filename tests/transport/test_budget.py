"""Sockets are counted from accept or connect until close."""

import socket
from contextlib import ExitStack

import pytest
import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from shardraft.config import Limits, TransportConfig
from shardraft.transport.budget import CountingListener, limit_sockets, outbound_socket
from shardraft.transport.pools import inbound_sockets_max
from shardraft.wire.hello import Hello, Role, decode_hello_reply, encode_hello
from tests.transport.streams import IdleListener, server_in

pytestmark = pytest.mark.trio

LIMITS = Limits(connections_max=2, reserved_connections_max=1)


class Burst(IdleListener):
    """Has ``waiting`` silent connections, and records how many of them were open at once."""

    def __init__(self, waiting):
        self.waiting, self.open, self.open_max = waiting, set(), 0

    async def accept(self):
        if not self.waiting:
            await trio.sleep_forever()
        self.waiting -= 1
        stream, _ = memory_stream_pair()
        stream.receive_stream.close_hook = lambda: self.open.discard(stream)
        self.open.add(stream)
        self.open_max = max(self.open_max, len(self.open))
        return stream


async def test_a_burst_is_accepted_without_exceeding_the_limit(nursery, mock_clock):
    burst = Burst(100)
    await nursery.start(
        server_in(nursery, limits=LIMITS, timing=TransportConfig(refusals_max=4)).listener.serve, [burst]
    )
    await wait_all_tasks_blocked()
    assert (burst.waiting, burst.open_max, len(burst.open)) == (0, inbound_sockets_max(2, 1, 4), 2 + 4)


async def test_inbound_and_outbound_sockets_share_the_budget(autojump_clock):
    limit_sockets(3)
    listener = CountingListener(Burst(5), trio.Semaphore(3))
    with outbound_socket():
        with trio.testing.assert_no_checkpoints():
            await listener.accept()
            await listener.accept()
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await listener.accept()
    await listener.accept()
    with pytest.raises(OSError, match="ulimit -n"), outbound_socket():
        pass
    listener.release()
    with outbound_socket():
        pass


@pytest.mark.parametrize("refusals_max", [4, 16, 64])
async def test_a_peer_in_the_middle_of_a_burst_gets_its_reserve(nursery, refusals_max):
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    with ExitStack() as stack:
        burst = [stack.enter_context(socket.create_connection(listeners[0].socket.getsockname())) for _ in range(120)]
        peer = burst[30]
        peer.sendall(encode_hello(Hello(role=Role.PEER)))
        server = server_in(nursery, limits=LIMITS, timing=TransportConfig(refusals_max=refusals_max))
        await nursery.start(server.listener.serve, listeners)
        await trio.lowlevel.wait_readable(peer)
        assert decode_hello_reply(peer.recv(4096)).error is None
