"""The request for the busiest client connections of a process, and its reply."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import HostId

LISTED_CLIENTS_MAX: Final = 200
NAME_CHARACTERS_MAX: Final = 128
"""A longer certificate name is truncated in the list."""
_REQUEST_BYTES: Final = 4096
"""The cost of a request for the ranking, as an equivalent number of bytes transferred."""


def load_of(requests: float, transferred_bytes: float) -> float:
    """Return the figure by which connections are ranked."""
    return _REQUEST_BYTES * requests + transferred_bytes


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
