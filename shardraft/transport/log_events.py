"""The transport's log events. The caller logs and counts them.

``name`` and ``serial`` identify the certificate of ``remote``, and are None if it has shown no verified certificate.
"""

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
    name: str | None = None
    serial: str | None = None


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
    name: str | None = None
    serial: str | None = None


@attrs.frozen(slots=True)
class ClientCertificateEnds:
    """``remote`` was admitted with a certificate that is due for renewal."""

    remote: str
    text: str
    name: str | None = None
    serial: str | None = None


@attrs.frozen(slots=True)
class AdminRequested:
    """``remote`` has requested an administrative change or a backup, and has the right to."""

    action: str
    details: str
    remote: str
    name: str | None
    serial: str | None


TransportLogEvent: TypeAlias = (
    ConnectionRefused | HandlerFailed | ConnectFailed | RequestDenied | ClientCertificateEnds | AdminRequested
)
Record: TypeAlias = Callable[[TransportLogEvent], None]
