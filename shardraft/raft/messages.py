"""The messages between the replicas of one Raft group.

The host routes a message by looking up ``to_replica`` in the group's configuration. The classes validate nothing:
``Raft.step`` checks terms and indexes before it uses them.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import attrs

from shardraft.raft.entry import Entry
from shardraft.types import Index, ReplicaId, ShardId, Term

UNKNOWN_DELAY: Final = 0
"""The ``timer_delay_ms`` of a host that has not measured it."""
TIMER_DELAY_MS_MAX: Final = 0xFFFF


@attrs.frozen(slots=True)
class ShardMessage:
    """The base class of messages from one replica of a shard to another. ``term`` is normally the sender's term."""

    shard: ShardId
    term: Term
    from_replica: ReplicaId
    to_replica: ReplicaId


@attrs.frozen(slots=True)
class RequestPreVote(ShardMessage):
    """Asks whether the receiver would vote for the sender in ``term``, the sender's term plus one (thesis 9.6).

    A pre-vote changes no replica's term.
    """

    last_log_index: Index
    last_log_term: Term
    hint: bool = False
    """Whether this is an early pre-vote, started because a connection to the leader closed.

    A voter grants it only if its own connection to that leader has closed too, or the leader has been silent for the
    minimum election timeout.
    """


@attrs.frozen(slots=True)
class RequestPreVoteReply(ShardMessage):
    """The reply to a pre-vote. ``term`` is the requested term in a grant, and the voter's own term in a rejection."""

    vote_granted: bool


@attrs.frozen(slots=True)
class RequestVote(ShardMessage):
    """A candidate's vote request (section 5.2). It is sent only after the candidate's term and vote are durable."""

    last_log_index: Index
    last_log_term: Term
    transfer: bool = False
    """Whether ``TimeoutNow`` started this election.

    If so, voters consider the request despite a live leader or a lease.
    """


@attrs.frozen(slots=True)
class RequestVoteReply(ShardMessage):
    """The reply to a vote request. It is sent only after the voter's term and vote are durable."""

    vote_granted: bool


@attrs.frozen(slots=True)
class AppendEntries(ShardMessage):
    """Replicates ``entries``, which directly follow ``prev_log_index`` (section 5.3).

    Without entries, the message only probes whether the logs match at that index.
    """

    prev_log_index: Index
    prev_log_term: Term
    leader_commit: Index
    entries: tuple[Entry, ...] = ()


@attrs.frozen(slots=True)
class AppendEntriesReply(ShardMessage):
    """The reply to ``AppendEntries``. It is sent only after the entries that it acknowledges are durable."""

    success: bool
    match_index: Index
    """On success, the last index that matches the leader's log and is durable.

    On rejection, the rejected ``prev_log_index``.
    """
    conflict_index: Index = 0
    """On rejection, an upper bound on the last index at which the logs match (fast back-off, end of section 5.3).

    This is the follower's highest index, up to ``prev_log_index``, whose term is at most ``prev_log_term``.
    """
    conflict_term: Term = 0
    """On rejection, the follower's term at ``conflict_index``."""
    feeds: bool = False
    """Whether the follower feeds learners or watchers, and so should be notified of commits without delay."""


@attrs.frozen(slots=True)
class CommitAdvance(ShardMessage):
    """Notifies a follower of the commit index when no ``AppendEntries`` carries it.

    ``commit_index`` is capped at the receiver's ``match_index``. There is no reply, because the next heartbeat repeats
    a lost notification.
    """

    commit_index: Index


@attrs.frozen(slots=True)
class Heartbeat(ShardMessage):
    """The leader's heartbeat of one numbered round. ``commit_index`` is capped at the receiver's ``match_index``."""

    commit_index: Index
    round: int


@attrs.frozen(slots=True)
class HeartbeatReply(ShardMessage):
    """The reply to a heartbeat. The leader uses it for check-quorum, read indexes and its lease."""

    round: int
    """The acknowledged round, which also confirms all earlier rounds.

    0 in a reply to a heartbeat of an earlier term, and in one that only reports ``lacks_space``.
    """
    lacks_space: bool = False
    """Whether the sender's host is low on disk space.

    If so, the sender should lead only if all other voters are low too.
    """
    is_slow: bool = False
    """Whether ``Fitness.SLOW`` applies to the sender's host."""
    timer_delay_ms: int = UNKNOWN_DELAY
    """How late the timers of the sender's host fire, rounded up."""
    refuses_deletes: bool = False
    """Whether the sender's host lacks the disk space even for deletes and renewals. This implies ``lacks_space``."""


@attrs.frozen(slots=True)
class TimeoutNow(ShardMessage):
    """Instructs the target of a leadership transfer to campaign immediately (thesis 3.10)."""

    keep: bool = False
    """Whether the new leader should keep the leadership instead of transferring it to the preferred replica."""
    disks_are_slow: bool = False
    """Whether the leader's writes are slow too, so that the target should campaign even if its own is stalled."""


RaftMessage: TypeAlias = (
    RequestPreVote
    | RequestPreVoteReply
    | RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | CommitAdvance
    | Heartbeat
    | HeartbeatReply
    | TimeoutNow
)
"""The messages that ``Raft.step`` accepts."""
