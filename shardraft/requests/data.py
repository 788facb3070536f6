"""Requests that read, write and watch keys, and their replies."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Final

import attrs

from shardraft.errors import ShardraftError
from shardraft.kv.commands import BatchResult
from shardraft.requests.kinds import RequestKind, Right
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Index, Revision, ShardId


class Consistency(IntEnum):
    """How fresh a read must be. Numbers are never reused."""

    LINEARIZABLE = 0
    STALE = 1
    BOUNDED = 2
    """At most ``age_us_max`` old when the request arrives, and not before ``index_min``."""
    AT_LEAST = 3
    """Not before ``index_min``. Where shards may be split, hosts answer it as ``BOUNDED`` with an age of 0."""
    SNAPSHOT = 4
    """Keys of any shards at one moment, read by a transaction that the shard of the lowest key coordinates."""
    AT_LEAST_IN_EPOCH = 5
    """Not before ``index_min``, from a client that has checked that its token is of the same epoch as its map."""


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
    wants_ttls: bool = False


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
    lowest: bool = False
    """With ``goes_on``: of the range that the page covers, the host may omit all but the ``limit`` lowest user keys."""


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
    ttls_ms: Sequence[int] = ()
    """Each key's remaining TTL, 0 for none. Empty without ``wants_ttls``, and from hosts that do not know it."""
    contended: bool = False
    """Transactions are queued for one of the keys, so a transaction should queue too before it commits."""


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
class ErrorReply:
    """A typed refusal; ``error.applied`` says whether anything was applied."""

    request_id: int
    error: ShardraftError


KINDS: Final[list[RequestKind]] = [
    RequestKind("write", WriteRequest, WriteReply, Right.WRITE),
    RequestKind("read", ReadRequest, ReadReply, Right.READ),
    RequestKind("scan", ScanRequest, ScanReply, Right.READ),
    RequestKind("changes", ChangesRequest, ChangesReply, Right.READ),
]
