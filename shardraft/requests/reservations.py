"""The request with which conflicting transactions queue at a shard's leader (docs/protocol/fairness.md)."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import ShardId

RESERVATION_MS_MAX: Final = 2_000
"""The maximum duration of a granted reservation, which limits how long a stalled client can delay others."""


@attrs.frozen(slots=True)
class ReserveRequest:
    """Waits up to ``hold_ms`` to reserve routing keys for ``duration_ms``. Readers of a key share its reservation.

    ``ticket`` names the reservation within its connection. A further request with the same keys renews it, and one
    without keys releases it. The transaction with the highest ``age_ms`` goes first. With ``only_if_contended``, keys
    that are free are not reserved. With ``blocks_writes``, the leader refuses other writes to the keys meanwhile.
    """

    request_id: int
    shard: ShardId
    ticket: int
    read_keys: tuple[bytes, ...] = ()
    written_keys: tuple[bytes, ...] = ()
    age_ms: int = 0
    hold_ms: int = 0
    duration_ms: int = 0
    only_if_contended: bool = False
    blocks_writes: bool = False
    bounds: tuple[bytes, ...] = ()
    """Further ranges in which ``blocks_writes`` applies, as user keys that alternate between start and end."""
    session_prefix: bytes = b""
    """The start of all session ids of the router, by which a participant recognizes the transaction's own commit."""


@attrs.frozen(slots=True)
class ReserveReply:
    """The result of a ``ReserveRequest``."""

    request_id: int
    granted: bool
    """Whether the keys are reserved. If not, the reservation is not queued at the leader either."""
    contended: bool
    """Whether other transactions were ahead in the queue."""


KINDS: Final[list[RequestKind]] = [RequestKind("reserve", ReserveRequest, ReserveReply, Right.WRITE)]
