"""The requests with which a client learns about the queue of a lock (docs/protocol/locks.md)."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.keyspace import RENEWAL_MARKER_SUFFIX
from shardraft.types import Revision, ShardId

CLAIM_ID_BYTES: Final = 32
"""The key of a claim is the prefix of its lock followed by an id of this length."""
HOLDER_NAME_BYTES_MAX: Final = 256
"""The length to which a ``LockReply`` truncates the lock holder's name. Clients use the name only in error messages."""
REQUESTED_CLAIMS_MAX: Final = 1024
"""The most keys in one ``ClaimClientsRequest``."""
REPEATABLE_ID_PREFIX: Final = b"00000000"
"""Begins the id of a claim that the attempts of one acquisition share."""


def renewal_marker_of(key: bytes) -> bytes | None:
    """Return the key that each renewal of the claim ``key`` must delete atomically; None for an ordinary claim."""
    return key + RENEWAL_MARKER_SUFFIX if key[-CLAIM_ID_BYTES:].startswith(REPEATABLE_ID_PREFIX) else None


@attrs.frozen(slots=True)
class LockRequest:
    """Asks the leader which claims are ahead of the claim with the routing key ``prefix + claim``.

    The leader replies once the claim is in the queue or, with ``until_first``, at its front; once the claim is deleted;
    or after ``hold_ms``. ``claim_revision`` is 0 while the claim's put is in flight. An empty ``claim`` requests only
    the holder.
    """

    request_id: int
    shard: ShardId
    hold_ms: int
    prefix: bytes
    claim: bytes
    claim_revision: Revision
    until_first: bool
    stand_periods: int = 0
    """If not 0, the request stands for this many periods of ``hold_ms``, with a ``PollProgress`` between them."""


@attrs.frozen(slots=True)
class LockReply:
    """The queue as of the shard's ``revision``. The revision of a claim is 0 if there is no such claim.

    ``holder`` and ``previous`` are the ids of the first claim and of the one directly ahead of the requested claim.
    """

    request_id: int
    revision: Revision
    claim_revision: Revision
    holder: bytes
    holder_revision: Revision
    holder_name: bytes
    previous: bytes
    previous_revision: Revision
    holder_client: str = ""
    """The client that last wrote or renewed the first claim; empty if unknown."""


@attrs.frozen(slots=True)
class ClaimClientsRequest(AdminRequest):
    """Asks a leader which clients last wrote or renewed the claims with these routing keys."""

    keys: tuple[bytes, ...]


@attrs.frozen(slots=True)
class ClaimClientsReply(AdminReply):
    """One name for each requested key; empty where the host does not know it."""

    client_names: tuple[str, ...]


KINDS: Final[list[RequestKind]] = [
    RequestKind("lock", LockRequest, LockReply, Right.READ),
    RequestKind("claimClients", ClaimClientsRequest, ClaimClientsReply, Right.READ),
]
