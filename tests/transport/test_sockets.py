"""A connection is dead after a long time of unacknowledged retransmissions, but not because its peer reads slowly."""

from __future__ import annotations

import socket
import struct

import pytest
import trio

from shardraft.platform.tcp import unsent_bytes
from shardraft.transport.sockets import is_cut_off, is_dead_connection, shorten_keepalive, tune

pytestmark = pytest.mark.trio

TIMEOUT_MS = 10_000


def make_tcp_info(retransmissions: int, probes: int, silence_ms: int) -> bytes:
    """Build the start of ``struct tcp_info`` from linux/tcp.h: eight bytes, followed by 32-bit integers."""
    numbers = [0] * 13
    numbers[12] = silence_ms
    return struct.pack("=8B13I", 1, 0, retransmissions, probes, 0, 0, 0, 0, *numbers)


@pytest.mark.parametrize(
    ("state", "is_dead"),
    [
        (make_tcp_info(5, 0, TIMEOUT_MS), True),
        (make_tcp_info(0, 5, TIMEOUT_MS), True),
        (make_tcp_info(5, 0, TIMEOUT_MS - 1), False),
        (make_tcp_info(1, 0, 3_600_000), False),
        (make_tcp_info(0, 0, 3_600_000), False),
    ],
    ids=["cut", "cut while it had no room", "not for long", "one loss after an idle hour", "no room for an hour"],
)
async def test_a_connection_is_dead_after_long_unacknowledged_retransmissions(state: bytes, is_dead: bool) -> None:
    assert is_dead_connection(state, TIMEOUT_MS) is is_dead


@pytest.mark.linux
async def test_a_peer_that_does_not_read_is_not_considered_dead() -> None:
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    ours = await trio.open_tcp_stream("127.0.0.1", listener.socket.getsockname()[1])
    theirs = await listener.accept()
    tune(ours)
    assert ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 0, "the kernel would end it"
    with trio.move_on_after(0.1):
        while True:
            await ours.send_all(bytes(1 << 20))
    assert unsent_bytes(ours.socket.fileno()) > 0
    assert not is_cut_off(ours.socket, 1)
    for stream in (ours, theirs, listener):
        await stream.aclose()


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="the options have other names on this system")
@pytest.mark.parametrize(("limit_ms", "seconds"), [(1, 6), (10_000, 10), (44_000, 44), (10**9, 45)])
async def test_an_idle_connection_gets_the_limit_for_unacknowledged_data(limit_ms, seconds):
    with socket.socket() as tcp:
        tune(tcp)
        shorten_keepalive(tcp, limit_ms)
        options = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT
        idle, interval, probes = (tcp.getsockopt(socket.IPPROTO_TCP, option) for option in options)
    assert idle + interval * probes == seconds
