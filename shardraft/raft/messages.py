"""The messages of one Raft group, one frozen class each.

Every message names its shard, the sender's term and both replica numbers; the host routes by
``to_replica`` through the group's membership. Integrity: nothing here has been trusted yet;
``Raft.step`` checks terms and indexes before it believes them.
"""

from __future__ import annotations

from typing import TypeAlias

import attrs

from shardraft.raft.entry import Entry
from shardraft.types import Index, ReplicaId, ShardId, Term


@attrs.frozen(slots=True)
class ShardMessage:
    """What one replica of a shard tells another: the sender's term, and both replica numbers."""

    shard: ShardId
    term: Term
    from_replica: ReplicaId
    to_replica: ReplicaId


@attrs.frozen(slots=True)
class RequestPreVote(ShardMessage):
    """Would you vote for me in ``term`` (the sender's term plus one)? Changes nobody's term (thesis 9.6).

    ``hint``: the sender asks early because its connection to the leader closed; a voter grants it
    only if its own connection to that leader closed too, or its election timer ran out.
    """

    last_log_index: Index
    last_log_term: Term
    hint: bool = False


@attrs.frozen(slots=True)
class RequestPreVoteReply(ShardMessage):
    """``term`` is the term asked about when granted, the voter's own term when refused."""

    vote_granted: bool


@attrs.frozen(slots=True)
class RequestVote(ShardMessage):
    """Section 5.2. Leaves only after the candidate's own term and vote are durable.

    ``transfer``: sent after TimeoutNow, so voters that still hear the old leader do not refuse it.
    """

    last_log_index: Index
    last_log_term: Term
    transfer: bool = False


@attrs.frozen(slots=True)
class RequestVoteReply(ShardMessage):
    """Leaves only after the voter's term and vote are durable."""

    vote_granted: bool


@attrs.frozen(slots=True)
class AppendEntries(ShardMessage):
    """Section 5.3. ``entries`` follow ``prev_log_index`` without a gap; empty ones probe."""

    prev_log_index: Index
    prev_log_term: Term
    leader_commit: Index
    entries: tuple[Entry, ...] = ()


@attrs.frozen(slots=True)
class AppendEntriesReply(ShardMessage):
    """Leaves only after what it acknowledges is durable.

    On success ``match_index`` is the last index known to match and to be persisted. On refusal
    ``conflict_index`` and ``conflict_term`` bound where the logs can agree (the fast back-off at
    the end of section 5.3): the follower's largest index whose term is at most the leader's
    ``prev_log_term``, and its term; and ``match_index`` echoes the refused ``prev_log_index``.
    ``feeds``: learners wait for this follower to hear what is committed.
    """

    success: bool
    match_index: Index
    conflict_index: Index = 0
    conflict_term: Term = 0
    feeds: bool = False


@attrs.frozen(slots=True)
class CommitAdvance(ShardMessage):
    """The leader's commit index where no entries carry it, capped to what the receiver is known to match.

    It asks for no answer: the next heartbeat says the same.
    """

    commit_index: Index


@attrs.frozen(slots=True)
class Heartbeat(ShardMessage):
    """A numbered round. ``commit_index`` is capped to what the receiver is known to match."""

    commit_index: Index
    round: int


@attrs.frozen(slots=True)
class HeartbeatReply(ShardMessage):
    """``round`` echoes the heartbeat; it counts for check-quorum and read indexes of that round or earlier.

    ``lacks_space``: the sender's host has little room on its disk, and should lead only where all others are so, too.
    """

    round: int
    lacks_space: bool = False


@attrs.frozen(slots=True)
class TimeoutNow(ShardMessage):
    """Leadership transfer (thesis 3.10): campaign at once.

    ``keep``: an operator asked for it, so the receiver does not hand the office on to the preferred replica.
    """

    keep: bool = False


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
"""Those that ``Raft.step`` takes."""
