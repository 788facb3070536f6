"""TCP-specific code: safe listen addresses, connecting, and detecting dead connections."""

from __future__ import annotations

import errno
import os
import socket
import struct
from contextlib import suppress
from typing import Final

import trio

from shardraft.errors import InvalidArgument
from shardraft.platform.names import NameLookup, hosts_in, look_up
from shardraft.platform.tcp import set_tcp_option, tcp_info
from shardraft.types import Endpoint, is_loopback

ACCEPTS_PER_PASS: Final = 256
"""Connections accepted per pass of the event loop. The rest wait in the kernel's backlog."""
_KEEPALIVE_IDLE_SECONDS: Final = 30
_KEEPALIVE_INTERVAL_SECONDS: Final = 5
_KEEPALIVE_PROBES_MAX: Final = 3
_TRIES_MIN: Final = 5
"""Unanswered retransmissions or probes before a connection counts as dead. With backoff, five take over six seconds."""
_TCP_STATE: Final = struct.Struct("=2x2B52xI")
"""The start of the kernel's ``tcp_info``: unanswered retransmissions, unanswered window probes, and milliseconds since
the last acknowledgement.
"""


def check_listen_address(host: str, *, insecure: bool) -> None:
    """Raise ``InvalidArgument`` if other machines could connect to ``host``, unless ``insecure`` is set.

    Any name other than "localhost" counts as reachable from outside, because its resolution can change. So does the
    empty name, which means every address. See docs/internals/protocol.md, "Promises".
    """
    if insecure or is_loopback(host):
        return
    raise InvalidArgument(
        f"refusing to listen on {host or 'every address'}: anybody who can reach it could read and write everything; "
        "require TLS with --certificates (see shardraft certificates), or pass --insecure on a network that you trust"
    )


async def open_listeners(endpoint: Endpoint, *, insecure: bool = False) -> list[trio.SocketListener]:
    """Listen on every address of ``endpoint``. Port 0 selects a free port.

    Raises ``InvalidArgument`` as ``check_listen_address`` does, and ``OSError`` if the port is in use.
    """
    check_listen_address(endpoint.host, insecure=insecure)
    return await trio.open_tcp_listeners(endpoint.port, host=endpoint.host or None)


class EagerListener(trio.abc.Listener[trio.SocketStream]):
    """Accepts several connections per pass of the event loop, whereas trio's listener accepts one.

    A busy host makes few passes, and the kernel's backlog is FIFO. Once the wait in the backlog exceeds the clients'
    timeout, only abandoned connections are accepted, and the clients' retries keep the backlog full.
    """

    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self._socket = socket.socket(fileno=os.dup(listener.socket.fileno()))
        self._socket.setblocking(False)
        self._left = 0

    async def accept(self) -> trio.SocketStream:
        if self._left:
            self._left -= 1
            with suppress(OSError):  # If the backlog is empty or accept fails, fall back to trio.
                return trio.SocketStream(trio.socket.from_stdlib_socket(self._socket.accept()[0]))
        self._left = ACCEPTS_PER_PASS - 1
        return await self._listener.accept()

    async def aclose(self) -> None:
        self._socket.close()
        await self._listener.aclose()


async def find_addresses(endpoint: Endpoint) -> list[Endpoint]:
    """Return the numeric addresses of ``endpoint``. Raises ``OSError``. The lookup continues if this is cancelled."""
    found = look_up(endpoint.host)
    if isinstance(found, NameLookup):
        found = await trio.to_thread.run_sync(found.wait, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))
    return [Endpoint(host, endpoint.port) for host in hosts_in(found)]


async def connect_tcp(endpoint: Endpoint) -> trio.SocketStream:
    """Connect to ``endpoint``, a result of ``find_addresses``.

    Raises only ``OSError``, even if trio raises another type, because the endpoint may come from another host.
    """
    try:
        stream = await trio.open_tcp_stream(endpoint.host, endpoint.port)
    except OSError:
        raise
    except Exception as error:
        raise OSError(f"{endpoint} cannot be used") from error
    if stream.socket.getsockname() == stream.socket.getpeername():
        # A TCP socket can connect to itself if nothing listens on a port in the ephemeral range. That connection would
        # also prevent the real host from binding the port.
        await trio.aclose_forcefully(stream)
        raise OSError(errno.ECONNREFUSED, "nobody listens there")
    tune(stream)
    return stream


def tune(stream: trio.SocketStream) -> None:
    """Enable TCP keepalive, which detects dead idle connections. ``is_cut_off`` detects those with data in flight.

    TCP_USER_TIMEOUT would detect these too, but would also close connections to live peers that pause reading.
    """
    with suppress(OSError):
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        set_tcp_option(stream, "TCP_KEEPIDLE", _KEEPALIVE_IDLE_SECONDS)
        set_tcp_option(stream, "TCP_KEEPINTVL", _KEEPALIVE_INTERVAL_SECONDS)
        set_tcp_option(stream, "TCP_KEEPCNT", _KEEPALIVE_PROBES_MAX)


def shorten_keepalive(tcp: trio.socket.SocketType, unacknowledged_ms_max: int) -> None:
    """Make the kernel close an idle connection after about ``unacknowledged_ms_max`` without an acknowledgement."""
    seconds = unacknowledged_ms_max // 1000
    if seconds < _KEEPALIVE_IDLE_SECONDS + _KEEPALIVE_INTERVAL_SECONDS * _KEEPALIVE_PROBES_MAX:
        with suppress(OSError):
            set_tcp_option(tcp, "TCP_KEEPIDLE", max(1, seconds - _TRIES_MIN))
            set_tcp_option(tcp, "TCP_KEEPINTVL", 1)
            set_tcp_option(tcp, "TCP_KEEPCNT", _TRIES_MIN)


def reset_on_close(tcp: trio.socket.SocketType) -> None:
    """Make the kernel discard unsent data and send a reset when ``tcp`` is closed."""
    with suppress(OSError):
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def is_cut_off(tcp: trio.socket.SocketType, unacknowledged_ms_max: int) -> bool:
    """Returns whether the kernel keeps retransmitting, and has had no acknowledgement for ``unacknowledged_ms_max``.

    The kernel itself would keep retrying for about 15 minutes.
    """
    if tcp.family == socket.AF_UNIX:
        return False
    info = tcp_info(tcp, _TCP_STATE.size)
    return info is not None and is_dead_connection(info, unacknowledged_ms_max)


def is_dead_connection(info: bytes, unacknowledged_ms_max: int) -> bool:
    """Returns whether the kernel's ``tcp_info`` structure shows a dead connection (see ``is_cut_off``)."""
    retransmissions, probes, silence_ms = _TCP_STATE.unpack_from(info)
    tries: int = max(retransmissions, probes)
    return tries >= _TRIES_MIN and bool(silence_ms >= unacknowledged_ms_max)


def why_not_connected(error: Exception) -> str:
    """Return the operating system's description of why ``connect_tcp`` failed or timed out."""
    cause: BaseException = error
    while (deeper := cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause.__cause__) is not None:
        # trio tries each address, and raises an error whose ``__cause__`` groups the errors of those attempts.
        cause = deeper
    if isinstance(cause, OSError) and cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)
    return str(cause) or "no answer"


def remote_name(stream: trio.abc.Stream) -> str:
    """Return the peer's address for logs, or "" if the stream is not a connected TCP socket."""
    if not isinstance(stream, trio.SocketStream):
        return ""
    try:
        address = stream.socket.getpeername()
    except OSError:
        return ""
    return str(Endpoint(str(address[0]), address[1])) if isinstance(address, tuple) else ""
