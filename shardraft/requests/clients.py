"""The request for the busiest client connections of a process, and its reply."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import HostId

LISTED_CLIENTS_MAX: Final = 200
NAME_CHARACTERS_MAX: Final = 128
"""The longest ``client_name``. A longer certificate name is truncated in the list."""
_REQUEST_BYTES: Final = 32 << 10
"""The cost of receiving and answering a small request, as an equivalent number of bytes copied."""


def cost_of(requests: float, work_bytes: float) -> float:
    """Return the figure by which connections are ranked: the number of small requests that would cost as much."""
    return requests + work_bytes / _REQUEST_BYTES


def printable_name(name: str) -> str:
    """Return a client's name in a form that is safe in error messages and terminals."""
    name = name[:NAME_CHARACTERS_MAX]
    return name if name.isprintable() else "".join([each if each.isprintable() else "?" for each in name])


@attrs.frozen(slots=True)
class ClientConnection:
    """One client's connection, as the host sees it. Totals count from its start; rates cover the last 5 to 10 s."""

    address: str
    name: str
    """The common name in the client's certificate. It is empty without TLS, as are ``serial`` and ``role``."""
    serial: str
    role: str
    connected_ms: int
    requests: int
    """One request may carry many operations."""
    received_bytes: int
    sent_bytes: int
    requests_per_second: float
    bytes_per_second: float
    """In both directions."""
    client_name: str = ""
    """The name that the router gave itself. Unlike ``name``, it is not verified."""
    polls: int | None = None
    """The open polls of watches and in-memory replicas. None from hosts up to version 0.6.0, as is the cost."""
    cost_per_second: float | None = None
    """An estimate of the host's work, including the rows walked, as an equivalent rate of small requests."""


@attrs.frozen(slots=True)
class ClientsRequest(AdminRequest):
    """Requests the ``limit`` busiest client connections, up to ``LISTED_CLIENTS_MAX``."""

    limit: int


@attrs.frozen(slots=True)
class ClientsReply(AdminReply):
    """The busiest client connections of one host or learner, busiest first."""

    host: HostId
    total: int
    """The number of client connections, including those that are not listed."""
    connections: tuple[ClientConnection, ...]


KINDS: Final[list[RequestKind]] = [RequestKind("clients", ClientsRequest, ClientsReply, Right.ADMINISTER)]
