"""What the steward asks of hosts, and what they answer (docs/protocol.md, "The placement coordinator")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.config import PlannerConfig
from shardraft.requests.admin import AddressReply, AdminReply, AdminRequest, ChangeMembersReply, TransferReply
from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.marks import Mark, MarkKind, newest
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import Split
from shardraft.types import HostId, Index, Membership, ReplicaId, Revision, ShardId, Term


@attrs.frozen(slots=True)
class HostReportRequest(AdminRequest):
    """All that the planner needs to know of a voter host. ``shard`` is the lowest that the asker leads, or 0."""

    shard: ShardId = 0


REJOIN_REPORT_REQUEST: Final = HostReportRequest(1, 0xFFFF_FFFF)
"""The survey of an emptied host. It is answered even at feature level 0, which cannot rise until that host is back."""


@attrs.frozen(slots=True)
class PushMapRequest(AdminRequest):
    """Keep what is news in this map: hosts, committed configurations, marks. Answered once that is durable."""

    shard_map: ShardMap


@attrs.frozen(slots=True)
class MoveRequest(AdminRequest):
    """One step of a plan: ``lead`` is to lead the shard, or, where that is 0, hosts join and leave its voters at once.

    Only the leader takes it, and only while its configuration is that of ``membership_index`` (else ``Conflict``). It
    is answered like a transfer, or like a change of members.
    """

    shard: ShardId
    timeout_ms: int
    membership_index: Index
    add: tuple[HostId, ...] = ()
    remove: tuple[HostId, ...] = ()
    lead: HostId = 0


@attrs.frozen(slots=True)
class LastContact:
    """How long ago a host was heard; of a follower also up to where it holds the log."""

    host: HostId
    silent_ms: int
    match_index: Index = 0


@attrs.frozen(slots=True)
class FailedMove:
    """A host did not take its replica, ``times`` in a row, the last time ``ago_ms``."""

    host: HostId
    times: int
    ago_ms: int


@attrs.frozen(slots=True)
class ReplicaReport:
    """One replica. Only a leader knows ``followers``, and ``heir``: the host to which it is about to hand over.

    ``size_bytes`` is an estimate. ``chunks`` counts what it has received of a copy.
    """

    shard: ShardId
    replica: ReplicaId
    term: Term
    leads: bool
    is_stopped: bool
    membership: Membership
    membership_index: Index
    commit_index: Index
    revision: Revision
    size_bytes: int
    chunks: int = 0
    sends_copy: bool = False
    heir: HostId = 0
    followers: tuple[LastContact, ...] = ()
    last_replica: ReplicaId = 0
    """From a leader: the highest replica number that the shard has given out."""
    epoch: int = 0
    """That of the last split which it has carried out or cancelled."""
    end: bytes = b""
    """Where its range ends."""
    is_splitting: bool = False
    """From a leader: a split is in its log, and the new shard has not committed an entry yet."""
    measured_bytes: int = 0
    """From a leader: the size that its latest walk over the keys found; 0 without one."""
    middle: bytes = b""
    """From a leader: where to split it if it is too large; empty if it is not, or if no boundary is worth a split."""
    is_measuring: bool = False
    operations_per_second: int | None = None
    """From a leader: its load in the last complete window."""
    load_boundary: bytes = b""
    """From a leader: a boundary that divided that load evenly; empty if none did."""
    together_ms: int = 0
    """How much longer it stays on the same hosts as the other half of a split."""
    retry_ms: int = 0
    """How much longer the planner does not split it, because a split was cancelled."""


@attrs.frozen(slots=True)
class HostReport(AdminReply):
    """One voter host.

    ``heard`` are the hosts that it has heard since it started. ``manual_ms``: for so long yet an operator's own change
    here keeps the planner from evening out. ``setbacks`` are those that it met as the steward.
    """

    host: HostId
    uptime_ms: int
    domain: str
    disk_bytes: int
    free_bytes: int
    manual_ms: int
    shard_map: ShardMap
    config: PlannerConfig
    replicas: tuple[ReplicaReport, ...]
    heard: tuple[LastContact, ...]
    setbacks: tuple[FailedMove, ...]
    intent: tuple[Split, ...] = ()
    """What its replica of the register shard has stored: all splits that have happened, then the latest intended."""
    level: int = 0
    """The feature level in use; 0 from version 0.1.0."""


def latest_intent(replies: Sequence[HostReport]) -> tuple[Split, ...]:
    """The intent of the highest epoch; empty if no host reports one."""
    intents = [reply.intent for reply in replies if reply.intent]
    return max(intents, key=lambda intent: intent[-1].epoch) if intents else ()


def _known_splits(replies: Sequence[HostReport]) -> tuple[Split, ...]:
    """The splits that the register and the replicas prove. A replica that got a snapshot is ahead of its host's map."""
    intent = latest_intent(replies)
    if not intent:
        return ()
    reported = [(each.shard, each.epoch, each.end) for reply in replies for each in reply.replicas]
    return intent if (intent[-1].parent, intent[-1].epoch, intent[-1].boundary) in reported else intent[:-1]


def map_of(replies: Sequence[HostReport]) -> ShardMap:
    """All that the maps of these hosts know together; a host is where the first of them says."""
    joined = replies[0].shard_map
    for reply in replies[1:]:
        joined = joined.joined_with(reply.shard_map)
    splits = _known_splits(replies)
    if splits and splits[-1].epoch > joined.epoch:
        joined = joined.with_splits(splits)
    return attrs.evolve(joined, marks=newest(mark for reply in replies for mark in reply.shard_map.marks))


def map_to_tell(replies: Sequence[HostReport], word: tuple[MarkKind, HostId, int] | None = None) -> ShardMap:
    """What all hosts should know, with a new mark for an operator's ``word``: its kind, host and value.

    A host that neither answers nor holds anything is left out: it may be forgotten, by all but one that was down.
    """
    shard_map = map_of(replies)
    needed = {member.host for shard in shard_map.shards for member in shard.membership.members}
    needed.update([reply.host for reply in replies])
    marks = shard_map.marks
    if word is not None:
        marks = newest([*marks, Mark(word[0], word[1], marks[-1].version + 1 if marks else 1, word[2])])
    return attrs.evolve(shard_map, hosts=tuple([each for each in shard_map.hosts if each.host in needed]), marks=marks)


KINDS: Final[list[RequestKind]] = [
    RequestKind("survey", HostReportRequest, HostReport, Right.PLAN),
    RequestKind("tellMap", PushMapRequest, AddressReply, Right.PLAN),
    RequestKind("move", MoveRequest, ChangeMembersReply, Right.PLAN, (TransferReply,)),
]
