"""Reserves the TLS port of a local store.

The process that starts the supervisor opens the listening socket, and the supervisor keeps it across restarts of the
host. So nothing can take the port between its choice and its use, not even a copy of the store that remembers it too.
"""

from __future__ import annotations

import errno
import random
import socket
from typing import Final

from shardraft.embedding.directory import duplicate
from shardraft.types import Endpoint, is_endpoint

LOOPBACK: Final = "127.0.0.1"
_BACKLOG: Final = 0xFFFF
"""The kernel lowers this to its own limit."""


def reserve_port(endpoint: str) -> int | None:
    """Return the descriptor of a socket that listens on ``endpoint``, or None if that is not possible now."""
    try:
        return _listen(Endpoint.of(endpoint).port)
    except OSError:
        return None


def reserve_any_port(previous: str) -> tuple[str, int | None]:
    """Listen on the port of ``previous``, or on another if it is taken. Returns the endpoint and the descriptor.

    The descriptor is None if no port can be used, as in a network namespace without a loopback interface.
    """
    ports = [Endpoint.of(previous).port] if is_endpoint(previous) else []
    descriptor = reserve_port(previous) if ports else None
    if descriptor is None:
        from shardraft.local.layout import FREE_PORTS  # Slow to import, and most starts reuse their port.

        ports += random.SystemRandom().sample(FREE_PORTS, len(FREE_PORTS))
        for port in ports:
            try:
                return f"{LOOPBACK}:{port}", _listen(port)
            except OSError as error:
                if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                    break
    return f"{LOOPBACK}:{ports[0]}", descriptor


def _listen(port: int) -> int:
    with socket.create_server((LOOPBACK, port), backlog=_BACKLOG) as listening:
        return duplicate(listening.fileno())
