"""The transport's log events. The caller logs and counts them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import attrs

from shardraft.errors import ErrorCode


@attrs.frozen(slots=True)
class ConnectionRefused:
    """The connection with ``remote`` was closed because of a protocol violation, a timeout or a limit."""

    remote: str
    code: ErrorCode
    text: str


@attrs.frozen(slots=True)
class HandlerFailed:
    """Serving ``remote`` raised an unexpected exception, which is a bug. Only that connection was closed."""

    remote: str
    error: Exception


@attrs.frozen(slots=True)
class ConnectFailed:
    """An attempt to connect to ``remote`` failed, and will be retried. ``attempt`` counts from 1."""

    remote: str
    attempt: int
    text: str


@attrs.frozen(slots=True)
class RequestDenied:
    """A request from ``remote`` was denied because its certificate does not allow it. The connection stays open."""

    remote: str
    text: str


@attrs.frozen(slots=True)
class ClientCertificateEnds:
    """``remote`` was admitted with a certificate that is due for renewal."""

    remote: str
    text: str


TransportLogEvent: TypeAlias = ConnectionRefused | HandlerFailed | ConnectFailed | RequestDenied | ClientCertificateEnds
Record: TypeAlias = Callable[[TransportLogEvent], None]
