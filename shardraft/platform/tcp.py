"""TCP options and queries that not every system has."""

from __future__ import annotations

import errno
import os
import socket
import sys
from pathlib import Path
from typing import Any, Final

try:
    import fcntl
    import termios

    _HAS_IOCTL = True
except ImportError:
    _HAS_IOCTL = False

NO_SIGPIPE: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)
"""A flag for ``send`` that suppresses SIGPIPE; 0 where the system lacks it."""
CONNECT_STARTED: Final = (0, errno.EINPROGRESS, getattr(errno, "WSAEWOULDBLOCK", 0))
"""Results of a non-blocking ``connect_ex`` that are not failures."""
SOCKETS_ARE_FILES: Final = sys.platform != "win32"
"""Whether ``os.write`` accepts a socket's descriptor."""

_REFUSED_ON_WINDOWS: Final = (1225, 10061)
"""ERROR_CONNECTION_REFUSED and WSAECONNREFUSED."""
_LISTEN: Final = "0A"
_UNNAMED_OPTIONS: Final = {
    "linux": {"TCP_USER_TIMEOUT": 18, "TCP_NOTSENT_LOWAT": 25},  # conda-forge builds Python against old headers.
    "darwin": {"TCP_KEEPIDLE": 0x10},  # macOS calls it TCP_KEEPALIVE.
}.get(sys.platform, {})


def set_tcp_option(tcp: Any, name: str, value: int) -> None:
    """Set a tuning option on a socket or trio stream, if this system has that option."""
    option = getattr(socket, name, _UNNAMED_OPTIONS.get(name))
    if option is not None:
        try:
            tcp.setsockopt(socket.IPPROTO_TCP, option, value)
        except OSError as error:
            if error.errno != errno.ENOPROTOOPT:
                raise


def tcp_info(tcp: Any, size: int) -> bytes | None:
    """The first ``size`` bytes of Linux's ``struct tcp_info``; None if the system does not provide them."""
    if sys.platform == "linux" and hasattr(socket, "TCP_INFO"):
        info = bytes(tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size))
        if len(info) == size:  # qemu-user returns only four bytes.
            return info
    return None


def describe_socket_error(error: OSError) -> str:
    """Return the system's description of an error that has an ``errno``."""
    assert error.errno is not None
    # ``os.strerror`` does not know the codes of Windows, and Python maps most of them to EINVAL.
    if sys.platform == "win32" and (error.winerror or error.errno >= errno.WSABASEERR):
        import ctypes

        code = error.winerror or error.errno
        return "Connection refused" if code in _REFUSED_ON_WINDOWS else ctypes.FormatError(code).rstrip(".")
    return os.strerror(error.errno)


def is_listening(port: int) -> bool:
    """Returns whether a server listens on this IPv4 loopback port.

    On Linux this reads ``/proc``, which avoids a connection that the server would log.
    """
    try:
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    except OSError:
        with socket.socket() as probe:
            probe.settimeout(0.1)
            return probe.connect_ex(("127.0.0.1", port)) == 0
    return any(state == _LISTEN and local.endswith(f":{port:04X}") for _, local, _, state, *_ in rows)


def unsent_bytes(descriptor: int) -> int:
    """Return how many bytes written to a TCP socket are unacknowledged; 0 if the system does not report that."""
    if sys.platform == "linux" and _HAS_IOCTL:
        try:
            return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, b"\0\0\0\0"), sys.byteorder)
        except (OSError, ValueError):  # ValueError: asyncio closed a broken socket before its reader noticed.
            pass
    return 0
