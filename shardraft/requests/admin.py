"""Requests that inspect or change the cluster, and their replies."""

from __future__ import annotations

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import attrs

from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.shard_map import ShardMap
from shardraft.types import LEVEL_NOT_HELD, HostId, Index, Membership, ReplicaId, Revision, ShardId, Term

UNKNOWN_MEMBERSHIP = Membership((), ())
"""What is told of a configuration that is not known, as on a learner."""


@attrs.frozen(slots=True)
class AdminRequest:
    """Base class of all requests that do not read or write keys. Each subclass needs a row in ``KINDS``."""

    request_id: int


@attrs.frozen(slots=True)
class AdminReply:
    """Base class of the replies to an ``AdminRequest``."""

    request_id: int


@attrs.frozen(slots=True)
class MapRequest(AdminRequest):
    """The shard map and the learners that this host knows of."""


@attrs.frozen(slots=True)
class StatusRequest(AdminRequest):
    """What this host is doing, shard by shard. A learner first proves its age, for part of ``timeout_ms`` at most."""

    timeout_ms: int = 0


@attrs.frozen(slots=True)
class TransferRequest(AdminRequest):
    """Let the voter on ``host`` lead the shard, whatever leader is preferred, until another leads or it restarts.

    Only the leader takes it. The answer is a ``TransferReply`` once another leads, or ``Conflict`` when
    ``host`` did not take over within an election timeout.
    """

    shard: ShardId
    timeout_ms: int
    host: HostId


@attrs.frozen(slots=True)
class CompactRequest(AdminRequest):
    """Flush what this host has applied of the shard, and compact its log behind that."""

    shard: ShardId
    timeout_ms: int


@attrs.frozen(slots=True)
class ChangeMembersRequest(AdminRequest):
    """Let a host join the voters of the shard (``add``), leave them (``remove``), or both; 0 means none.

    Only the leader takes it, and answers when the first step is committed: all others follow by themselves,
    whoever leads. What is so already, or on its way, is answered the same and begins nothing.
    """

    shard: ShardId
    timeout_ms: int
    add: HostId
    remove: HostId


@attrs.frozen(slots=True)
class AddressRequest(AdminRequest):
    """Know that ``host`` listens at ``endpoint`` ("HOST:PORT"); an empty one forgets a host without replicas."""

    host: HostId
    endpoint: str


@attrs.frozen(slots=True)
class HoldLevelRequest(AdminRequest):
    """Do not raise the data directory above feature level ``level``; ``LEVEL_NOT_HELD`` ends a former hold.

    One host that is held keeps the level from rising anywhere. One that is raised above ``level`` answers ``Conflict``.
    """

    level: int


@attrs.frozen(slots=True)
class LearnerAddress:
    """A learner's address and position in the tree. ``endpoint`` is "HOST:PORT"; ``parent`` is a host or learner."""

    host: HostId
    endpoint: str
    tier: int
    parent: HostId


@attrs.frozen(slots=True)
class MapReply(AdminReply):
    shard_map: ShardMap
    learners: tuple[LearnerAddress, ...]
    value_bytes_max: int = 0
    feature_level: int = 0


@attrs.frozen(slots=True)
class FollowerStatus:
    """A replica as its leader sees it: what is durable there, since when it is silent, whether it gets a copy."""

    replica: ReplicaId
    match_index: Index
    silent_ms: int
    copying: bool


@attrs.frozen(slots=True)
class StuckTransactions:
    """``count`` transactions hold keys in a shard and wait for the shard ``waiting_for``, the oldest for ``age_ms``."""

    waiting_for: ShardId
    count: int
    age_ms: int


@attrs.frozen(slots=True)
class ShardStatus:
    """One shard on one host. ``leader`` is a host id (0: none known).

    ``role`` is Raft's role, "learner", or "stopped" for a replica that differs from what the others applied.
    ``membership`` is the configuration in effect there, with no members where it is not known, and
    ``membership_index`` that of its entry. ``followers`` are the other replicas; only a leader knows them.
    ``age_us`` is how old the applied state is at most, if that was ever proved. On a learner, ``parent`` feeds the
    shard (0: nobody) and ``following`` says how. Only a leader reports ``stuck_transactions``.
    """

    shard: ShardId
    role: str
    term: Term
    leader: HostId
    replica: ReplicaId
    commit_index: Index
    applied_index: Index
    flushed_index: Index
    first_index: Index
    last_index: Index
    log_bytes: int
    revision: Revision
    sessions: int
    membership: Membership = UNKNOWN_MEMBERSHIP
    membership_index: Index = 0
    followers: tuple[FollowerStatus, ...] = ()
    age_us: int | None = None
    parent: HostId = 0
    following: str = ""
    stuck_transactions: tuple[StuckTransactions, ...] = ()
    size_bytes: int | None = None
    """On a voter: the estimate in its host's latest report to the planner."""
    operations: int | None = None
    """On a voter: the writes and linearizable reads of keys that it has taken as the leader."""


@attrs.frozen(slots=True)
class ChildStatus:
    """A child as its parent sees it: ``lag_entries`` is commit minus acknowledged, summed over shards."""

    host: HostId
    endpoint: str
    tier: int
    lag_entries: int
    connected: bool


class Refused(IntEnum):
    """What a host does not take for want of room, where no other host can lead. Numbers are never reused."""

    NOTHING = 0
    PUTS = 1
    WRITES = 2


@attrs.frozen(slots=True)
class DiskStatus:
    """The room that a host has for more, None from a program that does not say; what it refuses, and why."""

    free_bytes: int | None = None
    refused: Refused = Refused.NOTHING
    reason: str = ""


@attrs.frozen(slots=True)
class LevelStatus:
    """How far a host is with feature levels (``host.control.levels``); all is 0 where the program is from before them.

    ``known`` is what its program knows, ``raised`` the level of its data directory, ``in_use`` what may be used, and
    ``hold`` where an operator holds it, or ``LEVEL_NOT_HELD``. ``awaited`` are the voter hosts that keep the level from
    rising, as far as this one sees.
    """

    known: int = 0
    raised: int = 0
    in_use: int = 0
    hold: int = LEVEL_NOT_HELD
    awaited: tuple[HostId, ...] = ()


UNKNOWN_LEVELS = LevelStatus()
"""What a program from before feature levels tells of them."""


CATCHING_UP: Final = "catching-up"
DISK_STALLED: Final = "disk-stalled"
DIVERGED: Final = "diverged"
REFUSED: Final = "refused"

NAMED_MAX: Final = 12
"""A message lists this many ids and counts the rest."""


def named(noun: str, ids: Iterable[int]) -> str:
    """Ids for a message, such as "shard 3" or "hosts 1, 2"."""
    ordered = sorted(ids)
    listed = ", ".join([str(each) for each in ordered[:NAMED_MAX]])
    more = f" and {len(ordered) - NAMED_MAX} more" if len(ordered) > NAMED_MAX else ""
    return f"{noun}{'' if len(ordered) == 1 else 's'} {listed}{more}"


@attrs.frozen(slots=True)
class Readiness:
    """Whether a process is ready. ``ready`` is None for version 0.1.0, which does not report it.

    If it is not ready, ``code`` names the cause for programs and ``reason`` explains it for people.
    ``conflict`` describes a running host or learner of another cluster that it has met, even if it is ready.
    """

    ready: bool | None = None
    code: str = ""
    reason: str = ""
    conflict: str = ""


@attrs.frozen(slots=True)
class StatusReply(AdminReply):
    """The state of one process. A voter host has ``tier`` 0 and ``parent`` 0.

    ``build`` is "compiled" or "plain Python", and ``domain`` is the host's failure domain. Both are empty if unknown.
    """

    host: HostId
    version: str
    tier: int
    parent: HostId
    uptime_ms: int
    shards: tuple[ShardStatus, ...]
    children: tuple[ChildStatus, ...]
    level: LevelStatus = UNKNOWN_LEVELS
    room: DiskStatus = DiskStatus()
    counters: tuple[tuple[str, int], ...] = ()
    build: str = ""
    readiness: Readiness = Readiness()
    domain: str = ""
    former_learners: tuple[HostId, ...] = ()
    """Learners that were below it in the tree since it started, and no longer are."""


@attrs.frozen(slots=True)
class TransferReply(AdminReply):
    """``leader`` leads the shard in ``term``; it may differ from the host that was requested."""

    leader: HostId
    term: Term


@attrs.frozen(slots=True)
class CompactReply(AdminReply):
    """The state is flushed at least up to ``index``, and the log now starts at ``first_index``."""

    index: Index
    first_index: Index
    log_bytes_before: int
    log_bytes: int
    took_us: int


@attrs.frozen(slots=True)
class ChangeMembersReply(AdminReply):
    """``membership`` is in effect at the leader, since the committed entry at ``index``."""

    index: Index
    membership: Membership


@attrs.frozen(slots=True)
class AddressReply(AdminReply):
    """The place, or the map that was told, is kept durably."""


@attrs.frozen(slots=True)
class HoldLevelReply(AdminReply):
    """The hold is kept, durably."""


KINDS: Final[list[RequestKind]] = [
    RequestKind("map", MapRequest, MapReply, Right.MAP),
    RequestKind("status", StatusRequest, StatusReply, Right.READ),
    RequestKind("transfer", TransferRequest, TransferReply, Right.ADMINISTER),
    RequestKind("snapshot", CompactRequest, CompactReply, Right.ADMINISTER),
    RequestKind("changeMembers", ChangeMembersRequest, ChangeMembersReply, Right.ADMINISTER),
    RequestKind("place", AddressRequest, AddressReply, Right.ADMINISTER),
    RequestKind("holdLevel", HoldLevelRequest, HoldLevelReply, Right.ADMINISTER),
]

# The names in 0.2.0, which programs and pickles use.
LearnerPlace = LearnerAddress
PlaceReply = AddressReply
PlaceRequest = AddressRequest
RoomStatus = DiskStatus
SnapshotReply = CompactReply
SnapshotRequest = CompactRequest
