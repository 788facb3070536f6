"""What is particular to TCP: where it is safe to listen, how to connect, and when to give a silent line up."""

from __future__ import annotations

import errno
import os
import socket
import struct
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import trio

from shardraft.errors import InvalidArgument
from shardraft.platform.tcp import set_tcp_option, tcp_info
from shardraft.types import Endpoint

ACCEPTS_PER_PASS: Final = 16
"""Further connections wait in the kernel for the next pass of the event loop."""
_KEEPALIVE_IDLE_SECONDS: Final = 30
_KEEPALIVE_INTERVAL_SECONDS: Final = 5
_KEEPALIVE_PROBES_MAX: Final = 3
_TRIES_MIN: Final = 5
"""The kernel waits twice as long before each: five in vain take more than six seconds."""
_TCP_STATE: Final = struct.Struct("=2x2B52xI")
"""The beginning of the kernel's ``tcp_info``: retransmissions and window probes in vain, then the milliseconds since
the last acknowledgement."""


def check_listen_address(host: str, *, insecure: bool) -> None:
    """Refuse to listen where others than this machine can connect, unless ``insecure`` (docs/protocol.md, "Promises").

    Raises ``InvalidArgument``. A name other than "localhost" counts as reachable by others, since what it
    resolves to can change; so does the empty name, which is every address.
    """
    if insecure or _is_loopback(host):
        return
    raise InvalidArgument(
        f"refusing to listen on {host or 'every address'}: anybody who can reach it could read and write everything; "
        "require TLS with --certificates (see shardraft certificates), or pass --insecure on a network that you trust"
    )


def _is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


async def open_listeners(endpoint: Endpoint, *, insecure: bool = False) -> list[trio.SocketListener]:
    """Listen on every address of ``endpoint``; port 0 takes a free one (see ``bound_endpoint``).

    Raises ``InvalidArgument`` as ``check_listen_address`` does, and ``OSError`` when the port is taken.
    """
    check_listen_address(endpoint.host, insecure=insecure)
    return await trio.open_tcp_listeners(endpoint.port, host=endpoint.host or None)


class EagerListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts several connections in one pass of the event loop, where trio's own takes one.

    Handshakes make passes long. The kernel's queue is first in, first out: once it takes longer than clients wait,
    only those who have given up come out of it, and their next attempts keep it so.
    """

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self._socket = socket.socket(fileno=os.dup(listener.socket.fileno()))
        self._socket.setblocking(False)
        self._left = 0

    async def accept(self) -> trio.SocketStream:
        if self._left:
            self._left -= 1
            with suppress(OSError):  # Nobody is there, or it is an error that trio knows how to take.
                return trio.SocketStream(trio.socket.from_stdlib_socket(self._socket.accept()[0]))
        self._left = ACCEPTS_PER_PASS - 1
        return await self._listener.accept()

    async def aclose(self) -> None:
        self._socket.close()
        await self._listener.aclose()


def bound_endpoint(listener: trio.SocketListener) -> Endpoint:
    """Where a listener listens."""
    address = listener.socket.getsockname()
    return Endpoint(address[0], address[1])


async def connect_tcp(endpoint: Endpoint) -> trio.SocketStream:
    """A connection to ``endpoint``, whose name is resolved anew each time.

    Raises ``OSError``, also for what resolvers refuse with errors of other kinds: others may have said the endpoint.
    """
    try:
        stream = await trio.open_tcp_stream(endpoint.host, endpoint.port)
    except OSError:
        raise
    except Exception as error:
        raise OSError(f"{endpoint} cannot be used") from error
    if stream.socket.getsockname() == stream.socket.getpeername():
        # TCP lets a socket connect to itself when nobody listens on a port of the ephemeral range; that would
        # also keep the host that belongs there from listening.
        await trio.aclose_forcefully(stream)
        raise OSError(errno.ECONNREFUSED, "nobody listens there")
    tune(stream)
    return stream


def tune(stream: trio.SocketStream) -> None:
    """Make the kernel give up a dead line on which nothing is sent; ``is_cut_off`` finds the others.

    TCP_USER_TIMEOUT would find them too, and also end connections to those who live and do not read for a while.
    """
    with suppress(OSError):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        set_tcp_option(stream, "TCP_KEEPIDLE", _KEEPALIVE_IDLE_SECONDS)
        set_tcp_option(stream, "TCP_KEEPINTVL", _KEEPALIVE_INTERVAL_SECONDS)
        set_tcp_option(stream, "TCP_KEEPCNT", _KEEPALIVE_PROBES_MAX)


def is_cut_off(tcp: trio.socket.SocketType, unacknowledged_ms_max: int) -> bool:
    """Whether the kernel sends again and again on ``tcp``, and the other machine has not answered for that long.

    The kernel alone would go on for a quarter of an hour, more and more rarely.
    """
    told = tcp_info(tcp, _TCP_STATE.size)
    return told is not None and is_given_up(told, unacknowledged_ms_max)


def is_given_up(told: bytes, unacknowledged_ms_max: int) -> bool:
    """``is_cut_off`` as the kernel's ``tcp_info`` tells it."""
    retransmissions, probes, silence_ms = _TCP_STATE.unpack_from(told)
    tries: int = max(retransmissions, probes)
    return tries >= _TRIES_MIN and bool(silence_ms >= unacknowledged_ms_max)


def why_not_connected(error: Exception) -> str:
    """Why ``connect_tcp`` failed or took too long, in the operating system's words."""
    cause: BaseException = error
    while (deeper := cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause.__cause__) is not None:
        cause = deeper  # An attempt per address: trio reports them as a group behind an error of its own.
    if isinstance(cause, OSError) and cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)
    return str(cause) or "no answer"


def remote_name(stream: trio.abc.Stream) -> str:
    """The other side of a stream for a person; "" when it is no socket or gone already."""
    if not isinstance(stream, trio.SocketStream):
        return ""
    try:
        address = stream.socket.getpeername()
    except OSError:
        return ""
    return str(Endpoint(str(address[0]), address[1])) if isinstance(address, tuple) else ""
