"""What ``backup`` and ``recover`` ask of a host about whole shards, and what they are answered (docs/backup.md)."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.keyspace import KeyRange
from shardraft.types import NO_REPLICA, HostId, Index, Member, Membership, ReplicaId, Revision, ShardId, Term

PAUSE_MS_MAX: Final = 16_000
_UNKNOWN = Membership((), ())


@attrs.frozen(slots=True)
class ReplicaInfo:
    """What ``host`` holds of a shard. A learner has no ``replica`` number; a backup has no host either.

    ``lineage`` is the index at which the current recovery epoch began, 0 in the first. ``membership`` is the
    configuration in effect there; the replica ``may_stand`` for election by it, or by one that may still count.

    As of ``applied_index``, the shard coordinates ``open_transactions`` that write, and last began or applied one at
    ``transaction_index`` (0: never). Its range then has this ``end``, which is None from versions without splits.
    ``split_index`` is that of the first later entry that may split it (0: none). A replica that ``awaits_split_state`` belongs
    to a shard that came from a split, and votes but has no state yet.
    """

    host: HostId
    shard: ShardId
    lineage: Index
    last_term: Term
    last_index: Index
    commit_index: Index
    revision: Revision
    last_replica: ReplicaId
    replica: ReplicaId = NO_REPLICA
    membership: Membership = _UNKNOWN
    may_stand: bool = False
    applied_index: Index = 0
    transaction_index: Index = 0
    open_transactions: int = 0
    end: bytes | None = None
    awaits_split_state: bool = False
    split_index: Index = 0

    @property
    def rank(self) -> tuple[Index, Term, Index]:
        """Of two replicas, the one of the higher rank holds more (section 5.4.1)."""
        return self.lineage, self.last_term, self.last_index

    def covers(self, key_range: KeyRange) -> bool:
        """Whether it still has all keys of ``key_range``, which belongs to this shard or to a descendant."""
        return not self.end or b"" < key_range.end <= self.end


@attrs.frozen(slots=True)
class RecoveryRequest(AdminRequest):
    """Each is answered when it is done, however long that takes."""


@attrs.frozen(slots=True)
class InventoryRequest(RecoveryRequest):
    """What this host holds; replicas that differ from the others are left out."""


@attrs.frozen(slots=True)
class FetchRequest(RecoveryRequest):
    """Chunk ``number`` of a snapshot of the shard. Number 0 makes one, at ``index_min`` or later.

    A snapshot that this connection pinned with the same ``index_min`` is used instead; otherwise its other snapshots
    are dropped. A snapshot is dropped after its last chunk. Older versions do not set ``knows_transactions``.
    """

    shard: ShardId
    number: int
    index_min: Index = 0
    knows_transactions: bool = False


@attrs.frozen(slots=True)
class PinRequest(RecoveryRequest):
    """Replace this connection's snapshots by one of each shard, at the given index or later, to be fetched in order."""

    shards: tuple[tuple[ShardId, Index], ...] = ()


@attrs.frozen(slots=True)
class PauseRequest(RecoveryRequest):
    """Delay new cross-shard writes on this host for so long, or until the connection closes.

    A duration of 0 ends this connection's pause. Any duration keeps its snapshots from expiring.
    """

    duration_ms: int = 0


@attrs.frozen(slots=True)
class HoldSplitsRequest(RecoveryRequest):
    """Refuse new splits on this host and cancel those that are not in a log yet, or end this connection's hold.

    A hold also ends when the connection closes, or when it has not been repeated for ten minutes.
    """

    is_held: bool = False


@attrs.frozen(slots=True)
class ReplayRequest(RecoveryRequest):
    """Apply the log of a shard without a quorum, committed or not, while it has all keys of its descendant ``child``.

    Repeat it until the reply has an ``index``. A snapshot of that index can then be used to recover ``child``.
    """

    shard: ShardId
    child: ShardId


@attrs.frozen(slots=True)
class FenceRequest(RecoveryRequest):
    """Refuse these voter hosts permanently. If one is still connected, returns ``Conflict`` and fences none.

    With ``is_trial``, only checks whether the request would succeed.
    """

    hosts: tuple[HostId, ...]
    is_trial: bool = False


@attrs.frozen(slots=True)
class StageRequest(RecoveryRequest):
    """Keep chunk ``number`` of a snapshot for the ``ForceRecoverRequest`` that follows."""

    shard: ShardId
    number: int
    data: bytes


@attrs.frozen(slots=True)
class ForceRecoverRequest(RecoveryRequest):
    """Start a new recovery epoch at index and revision ``start``, with this host as its only voter.

    It goes on from the snapshot that was staged, if ``staged_index`` is not 0, else from all that is in the log here.
    ``others`` are staging; replica numbers go on above ``last_replica``. ``Conflict`` if a later epoch than
    ``lineage`` has begun.

    The shard gets the range that it has in this host's map. The snapshot may be of an ancestor, ``staged_shard``.
    """

    shard: ShardId
    lineage: Index
    start: Index
    term: Term
    last_replica: ReplicaId
    others: tuple[Member, ...] = ()
    staged_index: Index = 0
    staged_term: Term = 0
    staged_shard: ShardId = 0


@attrs.frozen(slots=True)
class RecoveryReply(AdminReply):
    """It is done. An inventory is answered with ``holdings``, a fetch with the other fields."""

    holdings: tuple[ReplicaInfo, ...] = ()
    index: Index = 0
    term: Term = 0
    chunks: int = 0
    data: bytes = b""
    transaction_index: Index = 0
    """The snapshot contains no transaction step above this index."""
    end: bytes | None = None
    """Where the snapshot's range ends; None from versions without splits."""


KINDS: Final[list[RequestKind]] = [
    RequestKind("rescue", InventoryRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", FetchRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", PinRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", PauseRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", HoldSplitsRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", ReplayRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", FenceRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", StageRequest, RecoveryReply, Right.COPY),
    RequestKind("rescue", ForceRecoverRequest, RecoveryReply, Right.COPY),
]
