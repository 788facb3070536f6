"""The interface between the read tree and its host: the logs and replicas that it uses, its output and its status."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol

import attrs

from shardraft.learner.messages import AttachOutcome, LearnerMessage
from shardraft.raft.entry import Entry
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, Index, ShardId, Term

PROBE: Final = 0
"""The request number reserved for a probe: a proof request that only tests whether a host can reach the leader."""

WHOLE_LINK: ShardId = 0
"""The shard id of a log event or referral that concerns the whole link. No shard of the map has id 0."""


class CommittedLog(Protocol):
    """The log from which a feed reads committed entries. ``raft.log.RaftLog`` implements it.

    The feed does not pin entries: compaction may raise ``first_index``, and a snapshot may move both ends, at any time.
    """

    @property
    def first_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    def term_at(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is unknown.

        The term at ``first_index`` - 1 is known too. At index 0 it is 0.
        """
        ...

    def entries(self, low: Index, high_exclusive: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Return entries from [``low``, ``high_exclusive``): as many as fit in ``bytes_max``, but at least one."""
        ...


class LearnerShard(Protocol):
    """A learner's local replica of one shard, as ``Learner`` uses it."""

    @property
    def shard(self) -> ShardId: ...

    @property
    def last_index(self) -> Index:
        """The last index of the log, including entries that are not durable yet. A restart loses such entries."""
        ...

    @property
    def last_term(self) -> Term: ...

    @property
    def last_applied(self) -> Index: ...

    @property
    def applied_hash(self) -> int:
        """The rolling hash of all entries applied up to ``last_applied``."""
        ...

    @property
    def has_caught_up(self) -> bool:
        """Whether the state includes everything that was committed before this replica was created."""
        ...

    @property
    def installing(self) -> bool:
        """Whether a received snapshot is about to replace the state and the log. No entries are accepted meanwhile."""
        ...

    def accept(self, entries: tuple[Entry, ...], commit_index: Index) -> None:
        """Append committed entries that start at ``last_index + 1``. ``commit_index`` is the parent's.

        On return the entries are in memory, where this host's own feed can read them. The host writes them in the same
        turn, and calls ``Learner.persisted`` once they are durable and applied.
        """
        ...


@attrs.frozen(slots=True)
class LearnerLogEvent:
    """A read tree event for the operator's log. ``what`` is a short description, and ``host`` the other end of the
    link.
    """

    shard: ShardId
    host: HostId
    what: str


@attrs.frozen(slots=True)
class FeedReady:
    """The output of a ``Feed``. It has only committed entries, so it may be sent without waiting for the disk."""

    messages: tuple[tuple[int, tuple[LearnerMessage, ...]], ...] = ()
    """The messages to send, in order, for each child's connection."""
    snapshots_wanted: tuple[tuple[int, ShardId], ...] = ()
    """The (connection, shard) of each child whose next entry has been compacted.

    The caller must send a snapshot and then call ``Feed.snapshot_finished``. If it cannot, it must call
    ``Feed.snapshot_unavailable`` or close the connection.
    """
    closes: tuple[int, ...] = ()
    """The connections to close. The feed has already forgotten them."""
    log_events: tuple[LearnerLogEvent, ...] = ()


EMPTY_FEED_READY: Final = FeedReady()


@attrs.frozen(slots=True)
class ChildShardStatus:
    """A child's progress in one shard.

    ``lag_entries`` is the number of committed entries that it has not acknowledged.
    """

    shard: ShardId
    outcome: AttachOutcome
    acknowledged_index: Index
    lag_entries: int


@attrs.frozen(slots=True)
class ChildStatus:
    """The status of a connected child. ``shards`` are those that it has attached, and ``lag_entries`` is their total
    lag.
    """

    connection: int
    child: HostId
    endpoint: str
    lag_entries: int
    shards: tuple[ChildShardStatus, ...]
    behind_us: int = 0
    parts: int = 0
    pause_reason: str = ""
    silent_us: int = 0


@attrs.frozen(slots=True)
class LearnerReady:
    """The output of a ``Learner``, which the host must act on."""

    messages: tuple[tuple[int, tuple[LearnerMessage, ...]], ...] = ()
    """The messages to send, in order, for each parent's connection."""
    proof_requests: tuple[tuple[int, ShardId, bool], ...] = ()
    """The (connection, shard, is_probe) of each proof request to send.

    A probe tests whether the other host can reach the leader: it requests a proof of age 0, with the number ``PROBE``.
    If ``is_probe`` is False, this host sends the shard's newest proof request.
    """
    shard_map: ShardMap | None = None
    """A new map. The host must persist it, create any missing shards, and pass them to ``Learner.add_shard``."""
    dials: tuple[str, ...] = ()
    """The endpoints to connect to, with one attempt each."""
    closes: tuple[int, ...] = ()
    """The connections to close. The learner has already forgotten them."""
    log_events: tuple[LearnerLogEvent, ...] = ()


EMPTY_LEARNER_READY: Final = LearnerReady()


class Following(Enum):
    """The replication state of one shard of a learner.

    Only DIVERGED stops the shard from serving reads. Reads also fail while a snapshot is being installed, which is not
    a state of its own.
    """

    DETACHED = "detached"
    """The shard has no source: it has not attached to one yet, or the link to its source has closed."""
    ATTACHING = "attaching"
    """The shard has sent an ``Attach``, and waits for the reply."""
    STREAMING = "streaming"
    PARKED = "parked"
    """The shard is ahead of its source, and waits for it to catch up."""
    COPYING = "copying"
    """The shard is waiting for a snapshot, or is receiving or installing one.

    The status also reports this state while the shard fetches the entries after the snapshot from a neighbor.
    """
    UNKNOWN = "unknown"
    """The source has sent ``UNKNOWN_SHARD``: it does not have the shard, cannot create the snapshot that this learner
    needs, or already has ``children_max`` children.
    """
    PAUSED = "paused"
    """The learner lacks space. The shard has a source for its proofs, but has not attached to it.

    The status also reports this state while the shard needs a snapshot that the disk could not store.
    """
    DIVERGED = "diverged"
    """The shard's log differs from the committed log. It serves no reads and accepts no entries until it is rebuilt."""


@attrs.frozen(slots=True)
class FollowedShardStatus:
    """The status of one shard of a learner.

    ``parent_commit_index`` is the highest commit index that any parent or neighbor has reported for the shard.
    """

    shard: ShardId
    following: Following
    last_index: Index
    parent_commit_index: Index
    parent: HostId
