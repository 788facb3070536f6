"""The message dispatch tables, and the validation of incoming messages.

``HANDLERS`` has each role's handlers for messages of the current term. For a message of a later term, ``Raft.step``
first makes the receiver a follower in that term (section 5.1), except for pre-vote requests and grants, which change no
term. ``STALE`` has the handlers for messages of an earlier term, in any role.

``forbid`` marks messages that would imply two leaders in one term. They are dropped with a ``Refused`` log event.
``ignore`` marks messages that arrive too late to matter, such as replies to requests of an earlier role or term.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from shardraft.raft.candidate import Candidate, PreCandidate
from shardraft.raft.entry import Entry, EntryKind
from shardraft.raft.follower import Follower
from shardraft.raft.leader import Leader
from shardraft.raft.membership import MembershipError, decode_membership
from shardraft.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CommitAdvance,
    Heartbeat,
    HeartbeatReply,
    RequestPreVote,
    RequestPreVoteReply,
    RequestVote,
    RequestVoteReply,
    ShardMessage,
    TimeoutNow,
)
from shardraft.raft.ready import Role
from shardraft.raft.role import RoleState
from shardraft.types import TERM_MAX

# A handler takes a role object and a message. The types are ``Any`` because they depend on the table's keys.
Handler = Callable[[Any, Any], None]

HANDLERS: Final[dict[Role, dict[type[Any], Handler]]] = {
    Role.FOLLOWER: {
        RequestPreVote: Follower.answer_pre_vote,
        RequestPreVoteReply: Follower.ignore,
        RequestVote: Follower.answer_vote,
        RequestVoteReply: Follower.count_late_vote,
        AppendEntries: Follower.append_entries,
        AppendEntriesReply: Follower.ignore,
        CommitAdvance: Follower.commit_advance,
        Heartbeat: Follower.heartbeat,
        HeartbeatReply: Follower.ignore,
        TimeoutNow: Follower.timeout_now,
    },
    Role.PRE_CANDIDATE: {
        RequestPreVote: PreCandidate.answer_pre_vote,
        RequestPreVoteReply: PreCandidate.count_pre_vote,
        RequestVote: PreCandidate.answer_vote,
        RequestVoteReply: PreCandidate.count_late_vote,
        AppendEntries: PreCandidate.append_entries,
        AppendEntriesReply: PreCandidate.ignore,
        CommitAdvance: PreCandidate.commit_advance,
        Heartbeat: PreCandidate.heartbeat,
        HeartbeatReply: PreCandidate.ignore,
        TimeoutNow: PreCandidate.timeout_now,
    },
    Role.CANDIDATE: {
        RequestPreVote: Candidate.answer_pre_vote,
        RequestPreVoteReply: Candidate.ignore,
        RequestVote: Candidate.answer_vote,
        RequestVoteReply: Candidate.count_vote,
        AppendEntries: Candidate.append_entries,
        AppendEntriesReply: Candidate.ignore,
        CommitAdvance: Candidate.commit_advance,
        Heartbeat: Candidate.heartbeat,
        HeartbeatReply: Candidate.ignore,
        TimeoutNow: Candidate.timeout_now,
    },
    Role.LEADER: {
        RequestPreVote: Leader.answer_pre_vote,
        RequestPreVoteReply: Leader.ignore,
        RequestVote: Leader.answer_vote,
        RequestVoteReply: Leader.ignore,
        AppendEntries: Leader.forbid,
        AppendEntriesReply: Leader.count_append,
        CommitAdvance: Leader.forbid,
        Heartbeat: Leader.forbid,
        HeartbeatReply: Leader.count_round,
        TimeoutNow: Leader.forbid,
    },
}

STALE: Final[dict[type[Any], Handler]] = {
    RequestPreVote: RoleState.answer_pre_vote,
    RequestPreVoteReply: RoleState.ignore,
    RequestVote: RoleState.refuse_stale_vote,
    RequestVoteReply: RoleState.ignore,
    AppendEntries: RoleState.refuse_stale_entries,
    AppendEntriesReply: RoleState.ignore,
    CommitAdvance: RoleState.ignore,
    Heartbeat: RoleState.answer_stale_heartbeat,
    HeartbeatReply: RoleState.ignore,
    TimeoutNow: RoleState.ignore,
}


_NO_LEADER: Final = "nobody campaigns for term 0 or leads it"


def _vote(message: RequestVote | RequestPreVote) -> str | None:
    if not 0 <= message.last_log_index <= TERM_MAX or not 0 <= message.last_log_term < message.term:
        return "a candidate's log ends in an impossible index or term"
    return None


def _append_entries(message: AppendEntries) -> str | None:
    """Return why an AppendEntries is invalid, or None if it is valid.

    Indexes must be consecutive after ``prev_log_index``, terms must neither decrease nor exceed the leader's, and
    configurations must be decodable.
    """
    index, term = message.prev_log_index, message.prev_log_term
    if not 0 <= index <= TERM_MAX or not 0 <= term <= message.term or not 0 <= message.leader_commit <= TERM_MAX:
        return "an impossible index or term in AppendEntries"
    if (index == 0) != (term == 0):
        return "only the start of a log has index 0 and term 0"
    if message.term == 0:
        return _NO_LEADER
    term = term or 1
    for entry in message.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term:
            return f"{entry!r} where entry {index} of term {term} to {message.term} belongs"
        term = entry.term
        if entry.kind == EntryKind.MEMBERSHIP and not _is_configuration(entry):
            return f"{entry!r}, which is no configuration"
    return None


def _is_configuration(entry: Entry) -> bool:
    try:
        decode_membership(entry.payload)
    except MembershipError:
        return False
    return True


def _append_entries_reply(message: AppendEntriesReply) -> str | None:
    if not 0 <= message.match_index <= TERM_MAX or not 0 <= message.conflict_index <= TERM_MAX:
        return "an impossible index in an AppendEntriesReply"
    if message.term == 0:
        return _NO_LEADER
    return None if 0 <= message.conflict_term <= TERM_MAX else "an impossible term in an AppendEntriesReply"


def _commit_advance(message: CommitAdvance) -> str | None:
    if message.term == 0:
        return _NO_LEADER
    return None if 0 <= message.commit_index <= TERM_MAX else "an impossible commit index in a CommitAdvance"


def _heartbeat(message: Heartbeat) -> str | None:
    if message.term == 0 or message.round < 0:
        return _NO_LEADER if message.term == 0 else "an impossible round"
    return None if 0 <= message.commit_index <= TERM_MAX else "an impossible commit index in a Heartbeat"


def _heartbeat_reply(message: HeartbeatReply) -> str | None:
    if message.term == 0:
        return _NO_LEADER
    return None if message.round >= 0 else "an impossible round"


def _nonzero_term(message: RequestVoteReply | TimeoutNow) -> str | None:
    return _NO_LEADER if message.term == 0 else None


_CHECKS: Final[dict[type[Any], Any]] = {
    RequestPreVote: _vote,
    RequestVote: _vote,
    RequestVoteReply: _nonzero_term,
    AppendEntries: _append_entries,
    AppendEntriesReply: _append_entries_reply,
    CommitAdvance: _commit_advance,
    Heartbeat: _heartbeat,
    HeartbeatReply: _heartbeat_reply,
    TimeoutNow: _nonzero_term,
}


def impossible(message: ShardMessage) -> str | None:
    """Return why no correct replica could have sent ``message``, or None if it is valid. Addresses are not checked."""
    if not 0 <= message.term <= TERM_MAX:
        return f"term {message.term} is impossible"
    check = _CHECKS.get(type(message))
    reason: str | None = check(message) if check is not None else None
    return reason
