"""What a client asks of a host and what it is answered: one frozen class each.

``request_id`` is the client's own number, unique on its connection; the reply echoes it.
Deadlines travel as remaining milliseconds, never as a time of day. Keys are routing keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, TypeAlias

import attrs

from shardraft.errors import ShardraftError
from shardraft.kv.commands import BatchResult
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.rescue import RescueReply, RescueRequest
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.survey import MoveRequest, SurveyReply, SurveyRequest, TellMapRequest
from shardraft.types import LEVEL_NOT_HELD, HostId, Index, Membership, ReplicaId, Revision, ShardId, Term

UNKNOWN_MEMBERSHIP = Membership((), ())
"""What is told of a configuration that is not known, as on a learner."""


class Consistency(IntEnum):
    """How fresh a read must be. Numbers are never reused."""

    LINEARIZABLE = 0
    STALE = 1
    BOUNDED = 2
    """At most ``age_us_max`` old when the request arrives, and not before ``index_min``."""
    AT_LEAST = 3
    """Not before ``index_min``."""


@attrs.frozen(slots=True)
class WriteRequest:
    """``payload`` is an encoded ``Batch``; it becomes the log entry's payload as it is."""

    request_id: int
    shard: ShardId
    epoch: int
    timeout_ms: int
    payload: bytes


@attrs.frozen(slots=True)
class ReadRequest:
    """The values of ``keys``, all from one state of the shard."""

    request_id: int
    shard: ShardId
    epoch: int
    timeout_ms: int
    consistency: Consistency
    keys: Sequence[bytes]
    age_us_max: int = 0
    index_min: Index = 0


@attrs.frozen(slots=True)
class ScanRequest:
    """Up to ``limit`` keys in [``start``, ``end``) in ascending order; an empty ``end`` means no end.

    ``goes_on``: the client goes on where the reply says, so a page may have no keys although there are more.
    """

    request_id: int
    shard: ShardId
    epoch: int
    timeout_ms: int
    consistency: Consistency
    start: bytes
    end: bytes
    limit: int
    keys_only: bool = False
    goes_on: bool = False
    age_us_max: int = 0
    index_min: Index = 0
    within: KeyRange | None = None
    """Of each slot, only these user keys are wanted."""


NO_KEYS: Final = KeyRange(b"", b"\0")
"""No user key is within this: such a scan asks only for the shard's revision."""


@attrs.frozen(slots=True)
class ShardCursor:
    """A watcher knows the changes of ``shard`` up to revision ``after``; by its map the shard's keys ``end`` there."""

    shard: ShardId
    end: bytes
    after: Revision


@attrs.frozen(slots=True)
class ChangesRequest:
    """A long poll for up to ``limit`` changes, held for ``hold_ms`` while there is none.

    ``bounds`` are user keys, which begin ``slot_bytes`` into a routing key: ascending, in turn the start and the end
    of a watched range, the last of which may have no end. The host keeps them under the number ``subscription``, and
    later polls on the connection leave them out; ``Conflict`` asks for them again. A poll that is held of the same
    subscription, or of those that are ``ended``, is answered at once.
    """

    request_id: int
    subscription: int
    bounds: Sequence[bytes]
    slot_bytes: int
    cursors: tuple[ShardCursor, ...]
    limit: int
    hold_ms: int
    age_ms_max: int
    ended: tuple[int, ...] = ()


@attrs.frozen(slots=True)
class MapRequest:
    """The shard map and the learners that this host knows of."""

    request_id: int


@attrs.frozen(slots=True)
class StatusRequest:
    """What this host is doing, shard by shard. A learner first proves its age, for part of ``timeout_ms`` at most."""

    request_id: int
    timeout_ms: int = 0


@attrs.frozen(slots=True)
class TransferRequest:
    """Let the voter on ``host`` lead the shard, whatever leader is preferred, until another leads or it restarts.

    Only the leader takes it. The answer is a ``TransferReply`` once another leads, or ``Conflict`` when
    ``host`` did not take over within an election timeout.
    """

    request_id: int
    shard: ShardId
    timeout_ms: int
    host: HostId


@attrs.frozen(slots=True)
class SnapshotRequest:
    """Flush what this host has applied of the shard, and compact its log behind that."""

    request_id: int
    shard: ShardId
    timeout_ms: int


@attrs.frozen(slots=True)
class ChangeMembersRequest:
    """Let a host join the voters of the shard (``add``), leave them (``remove``), or both; 0 means none.

    Only the leader takes it, and answers when the first step is committed: all others follow by themselves,
    whoever leads. What is so already, or on its way, is answered the same and begins nothing.
    """

    request_id: int
    shard: ShardId
    timeout_ms: int
    add: HostId
    remove: HostId


@attrs.frozen(slots=True)
class PlaceRequest:
    """Know that ``host`` listens at ``endpoint`` ("HOST:PORT"); an empty one forgets a host without replicas."""

    request_id: int
    host: HostId
    endpoint: str


@attrs.frozen(slots=True)
class HoldLevelRequest:
    """Do not raise the data directory above feature level ``level``; ``LEVEL_NOT_HELD`` ends a former hold.

    One host that is held keeps the level from rising anywhere. One that is raised above ``level`` answers ``Conflict``.
    """

    request_id: int
    level: int


ClientRequest: TypeAlias = (
    WriteRequest
    | ReadRequest
    | ScanRequest
    | ChangesRequest
    | MapRequest
    | StatusRequest
    | TransferRequest
    | SnapshotRequest
    | RescueRequest
    | ChangeMembersRequest
    | PlaceRequest
    | HoldLevelRequest
    | SurveyRequest
    | TellMapRequest
    | MoveRequest
)


@attrs.frozen(slots=True)
class WriteReply:
    """A replica that has applied ``index`` has applied the batch; 0 from a program that does not say."""

    request_id: int
    result: BatchResult
    index: Index = 0


@attrs.frozen(slots=True)
class ReadReply:
    """``values[i]`` is None and ``revisions[i]`` 0 when key i is absent. ``age_us`` is None when unproved.

    A reply that would exceed ``page_bytes_max`` ends early: it then holds fewer values than keys
    were asked for, at least one, and the client asks again for the rest.
    """

    request_id: int
    applied_index: Index
    age_us: int | None
    tier: int
    values: Sequence[bytes | None]
    revisions: Sequence[Revision]


@attrs.frozen(slots=True)
class ScanReply:
    """``more``: the page ended before the range did; go on at ``next_start``, or after the last key if it is empty."""

    request_id: int
    applied_index: Index
    age_us: int | None
    tier: int
    keys: Sequence[bytes]
    values: Sequence[bytes]
    revisions: Sequence[Revision]
    more: bool
    next_start: bytes = b""
    revision: Revision | None = None
    """Of the shard, at this page. None from a program that knows neither this nor ``within``."""
    ttls_ms: Sequence[int] = ()
    """The time that each key has left, 0 for one that does not expire; empty when none does."""


class ChangesStatus(IntEnum):
    """What a replica says of one shard of a poll; those after BEHIND refuse it. Numbers are never reused."""

    CURRENT = 0
    """All that it has applied is told."""
    BEHIND = 1
    TOO_OLD = 2
    """Its history begins later, after the revision that it names."""
    RECOVERED = 3
    """The cursor is from before the shard was recovered or restored."""
    NOT_HERE = 4
    WRONG_SHARD = 5
    """The shard ends sooner than the cursor says."""


@attrs.frozen(slots=True)
class ShardChanges:
    """All watched changes up to ``revision``; a value of None is a deletion. ``is_proved``: within ``age_ms_max``."""

    status: ChangesStatus
    is_proved: bool
    applied_index: Index
    revision: Revision
    keys: Sequence[bytes]
    values: Sequence[bytes | None]
    revisions: Sequence[Revision]


@attrs.frozen(slots=True)
class ChangesReply:
    """``shards`` are in the order of the poll's cursors."""

    request_id: int
    shards: tuple[ShardChanges, ...]


@attrs.frozen(slots=True)
class LearnerPlace:
    """A learner as its ancestors know it. ``endpoint`` is "HOST:PORT"; ``parent`` a host or learner."""

    host: HostId
    endpoint: str
    tier: int
    parent: HostId


@attrs.frozen(slots=True)
class MapReply:
    request_id: int
    shard_map: ShardMap
    learners: tuple[LearnerPlace, ...]
    value_bytes_max: int = 0


@attrs.frozen(slots=True)
class FollowerStatus:
    """A replica as its leader sees it: what is durable there, since when it is silent, whether it gets a copy."""

    replica: ReplicaId
    match_index: Index
    silent_ms: int
    copying: bool


@attrs.frozen(slots=True)
class ShardStatus:
    """One shard on one host. ``leader`` is a host id (0: none known).

    ``role`` is Raft's role, "learner", or "stopped" for a replica that differs from what the others applied.
    ``membership`` is the configuration in effect there, with no members where it is not known, and
    ``membership_index`` that of its entry. ``followers`` are the other replicas; only a leader knows them.
    ``age_us`` is how old the applied state is at most, if that was ever proved. On a learner, ``parent`` feeds the
    shard (0: nobody) and ``following`` says how.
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
class RoomStatus:
    """The room that a host has for more, None from a program that does not say; what it refuses, and why."""

    free_bytes: int | None = None
    refused: Refused = Refused.NOTHING
    reason: str = ""


@attrs.frozen(slots=True)
class LevelStatus:
    """How far a host is with feature levels (``host.levels``); all is 0 where the program is from before them.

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


@attrs.frozen(slots=True)
class StatusReply:
    """``tier`` 0 is a voter host; ``parent`` is 0 there."""

    request_id: int
    host: HostId
    version: str
    tier: int
    parent: HostId
    uptime_ms: int
    shards: tuple[ShardStatus, ...]
    children: tuple[ChildStatus, ...]
    level: LevelStatus = UNKNOWN_LEVELS
    room: RoomStatus = RoomStatus()
    counters: tuple[tuple[str, int], ...] = ()


@attrs.frozen(slots=True)
class TransferReply:
    """``leader`` leads the shard in ``term``; it may be another host than was asked for."""

    request_id: int
    leader: HostId
    term: Term


@attrs.frozen(slots=True)
class SnapshotReply:
    """The state on disk is that at ``index``, or a later one, and the log begins at ``first_index``."""

    request_id: int
    index: Index
    first_index: Index
    log_bytes_before: int
    log_bytes: int
    took_us: int


@attrs.frozen(slots=True)
class ChangeMembersReply:
    """``membership`` is in effect at the leader; the entry at ``index``, which is committed, brought it."""

    request_id: int
    index: Index
    membership: Membership


@attrs.frozen(slots=True)
class PlaceReply:
    """The place, or the map that was told, is kept durably."""

    request_id: int


@attrs.frozen(slots=True)
class HoldLevelReply:
    """The hold is kept, durably."""

    request_id: int


@attrs.frozen(slots=True)
class ErrorReply:
    """A typed refusal; ``error.applied`` says whether anything was applied."""

    request_id: int
    error: ShardraftError


ClientReply: TypeAlias = (
    WriteReply
    | ReadReply
    | ScanReply
    | ChangesReply
    | MapReply
    | StatusReply
    | TransferReply
    | SnapshotReply
    | RescueReply
    | ChangeMembersReply
    | PlaceReply
    | HoldLevelReply
    | SurveyReply
    | ErrorReply
)
