"""The request for the busiest client connections of a process, and its reply."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import HostId

LISTED_CLIENTS_MAX: Final = 200
LISTED_NAMES_MAX: Final = 5
"""The most names that are listed for their connections, and again for their polls, of each of the two kinds."""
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
    polls: int = 0
    """The open polls of watches and in-memory replicas."""
    cost_per_second: float = 0.0
    """An estimate of the host's work, including the rows walked, as an equivalent rate of small requests."""


@attrs.frozen(slots=True)
class NameTotal:
    """The connections and open polls that one process has from all clients with the same name."""

    name: str
    """A ``client_name``, or the IP address of routers that send none; or the common name in a certificate."""
    is_certificate: bool
    connections: int
    polls: int


def largest_totals(totals: Sequence[NameTotal]) -> tuple[NameTotal, ...]:
    """Return the client names with the most connections or the most polls, and then such names of certificates."""
    largest: list[NameTotal] = []
    for is_certificate in (False, True):
        of_kind = [each for each in totals if each.is_certificate == is_certificate]
        of_kind.sort(key=lambda each: (-each.connections, -each.polls))
        polling = sorted([each for each in of_kind if each.polls], key=lambda each: -each.polls)
        largest += of_kind[:LISTED_NAMES_MAX] + polling[:LISTED_NAMES_MAX]
    return tuple(dict.fromkeys(largest))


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
    names: tuple[NameTotal, ...] = ()
    """The names with the most connections or polls, among all connections."""


KINDS: Final[list[RequestKind]] = [RequestKind("clients", ClientsRequest, ClientsReply, Right.ADMINISTER)]
