"""The read tree's contract with its host: the logs and replicas it needs, what it asks for, and its status."""

from __future__ import annotations

from enum import Enum
from typing import Final, Protocol

import attrs

from shardraft.learner.messages import AttachOutcome, LearnerMessage
from shardraft.raft.entry import Entry
from shardraft.shards.shard_map import ShardMap
from shardraft.types import HostId, Index, ShardId, Term

PROBE: Final = 0
"""The number of an ask that only finds out whether a host is in touch with the leader; no other ask has it."""

WHOLE_LINK: ShardId = 0
"""In a ``LearnerLogEvent``: it is about the link, not about one shard (the meta group is never fed)."""


class CommittedLog(Protocol):
    """The log that a feed reads, and of it only what is committed. ``raft.log.RaftLog`` is one.

    Compaction raises ``first_index`` and a reset moves both ends at any time; the feed pins nothing.
    """

    @property
    def first_index(self) -> Index: ...

    @property
    def last_index(self) -> Index: ...

    def term_at(self, index: Index) -> Term | None:
        """The term of the entry at ``index``, also just before ``first_index`` (0 at 0); None when it is not known."""
        ...

    def entries(self, low: Index, high_exclusive: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Entries from ``low`` on, without ``high_exclusive``: at most ``bytes_max`` bytes, but at least one."""
        ...


class LearnerShard(Protocol):
    """One shard of a learner, as the child side of its link sees it."""

    @property
    def shard(self) -> ShardId: ...

    @property
    def last_index(self) -> Index:
        """The last entry in the log, whether durable yet or not; after a restart the last durable one."""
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
    def installing(self) -> bool:
        """A received copy is about to replace state and log; the shard takes no entries until it has."""
        ...

    def accept(self, entries: tuple[Entry, ...], commit_index: Index) -> None:
        """Append committed entries, the first of them at ``last_index + 1``.

        They are in memory, for this host's own feed, when this returns, and written in the same turn;
        when they are durable the host says ``Learner.persisted``. ``commit_index`` is the parent's.
        """
        ...


@attrs.frozen(slots=True)
class LearnerLogEvent:
    """Something an operator cares about in the read tree: ``what`` is a few words, ``host`` the other side."""

    shard: ShardId
    host: HostId
    what: str


@attrs.frozen(slots=True)
class FeedReady:
    """What a feed has to send. Everything may leave at once: it is committed.

    ``messages`` by child connection, in order. ``snapshots_wanted`` names (connection, shard) whose
    entries the log no longer holds; the caller sends a copy and says ``Feed.snapshot_finished``, or
    closes the connection. ``closes``: connections that the feed already forgot.
    """

    messages: tuple[tuple[int, tuple[LearnerMessage, ...]], ...] = ()
    snapshots_wanted: tuple[tuple[int, ShardId], ...] = ()
    closes: tuple[int, ...] = ()
    log_events: tuple[LearnerLogEvent, ...] = ()


NOTHING_TO_FEED: Final = FeedReady()


@attrs.frozen(slots=True)
class ChildShardStatus:
    """How a child stands in one shard; ``lag_entries`` counts committed entries it does not hold durably."""

    shard: ShardId
    outcome: AttachOutcome
    acknowledged_index: Index
    lag_entries: int


@attrs.frozen(slots=True)
class ChildStatus:
    """A connected child; ``lag_entries`` is the sum over ``shards``, which are those it attached."""

    connection: int
    child: HostId
    endpoint: str
    lag_entries: int
    shards: tuple[ChildShardStatus, ...]


@attrs.frozen(slots=True)
class LearnerReady:
    """What a learner has to say to its parents, by connection, and what it learnt.

    ``asks`` names (connection, shard, is_probe): send there the newest ask for a proof of that shard, or else
    one for age 0 with the number ``PROBE``.
    ``dials``: make one attempt to connect to each of these endpoints.
    ``shard_map``: keep it, make the shards in it and ``Learner.add_shard`` each that is not there yet.
    ``closes``: connections that the learner already forgot.
    """

    messages: tuple[tuple[int, tuple[LearnerMessage, ...]], ...] = ()
    asks: tuple[tuple[int, ShardId, bool], ...] = ()
    shard_map: ShardMap | None = None
    dials: tuple[str, ...] = ()
    closes: tuple[int, ...] = ()
    log_events: tuple[LearnerLogEvent, ...] = ()


NOTHING_TO_SAY: Final = LearnerReady()


class Following(Enum):
    """How a learner follows one shard. All but DIVERGED keep serving what they hold."""

    DETACHED = "detached"
    """No parent, or a copy is being installed."""
    ATTACHING = "attaching"
    """Asked, not answered."""
    STREAMING = "streaming"
    PARKED = "parked"
    """Ahead of the parent."""
    COPYING = "copying"
    UNKNOWN = "unknown"
    """Whoever was asked last does not hold the shard."""
    DIVERGED = "diverged"
    """Serves nothing and takes nothing until it is made anew."""


@attrs.frozen(slots=True)
class FollowedShardStatus:
    """How this learner stands in one shard; ``parent_commit_index`` is the highest it heard of."""

    shard: ShardId
    following: Following
    last_index: Index
    parent_commit_index: Index
    parent: HostId
