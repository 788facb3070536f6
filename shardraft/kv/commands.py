"""A client's batch of writes, what is checked before it is appended, and what became of it.

A batch is columnar: one column per property, an operation is a position across them. The
encoded batch is what travels and what lies in the log (docs/protocol.md, "Entries"); these values are its
decoded form. A coalesced batch is no transaction: its operations apply in order, each sees the
earlier ones and has its own outcome. Only an ``atomic`` batch is all or nothing.

The identity of an operation is (session, sequence of its batch, position in it) and stays with
it through every retry (docs/protocol.md, "Sessions").
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from itertools import accumulate, pairwise
from typing import Final, Protocol, TypeAlias

import attrs

from shardraft.config import CLIENT_OPERATIONS_MAX, EXPIRING_KEY_BYTES_MAX, Limits
from shardraft.errors import InvalidArgument, TooLarge, WrongShard
from shardraft.kv.counters import ADD_VALUE
from shardraft.octets.functions import is_all, measure
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.types import INTEGER_MAX, Revision, SessionId, ShardId

PUT: Final = 1
DELETE: Final = 2
PUT_EXPIRING: Final = 3
"""A put whose value begins with a time to live (``with_ttl``); with 0 the key keeps the expiry that it has, if any."""
KEEP: Final = 4
"""Changes neither value nor revision. With a time to live as its value it renews a key, which must exist; with an empty
value it only checks its condition."""
ADD: Final = 5
"""Adds to the decimal integer stored under the key (``kv.counters``). Not allowed in an atomic batch."""
ADD_LEVEL: Final = 2
"""The feature level that ``ADD`` needs."""
KINDS: Final = bytes((PUT, DELETE, PUT_EXPIRING, KEEP, ADD))
"""The kinds of operations, one byte each in ``Batch.kinds``. Numbers are never reused."""
GROUPS_LEVEL: Final = 2
"""The feature level that ``Batch.groups`` needs."""
TRANSACTIONS_LEVEL: Final = 2
"""The feature level that ``Batch.cross_shard`` and snapshot reads need."""

TTL_BYTES: Final = 8
TTL_MS_MAX: Final = 100 * 365 * 86_400_000

ANY_REVISION: Final = INTEGER_MAX
"""In ``Batch.conditions``: no condition."""
ABSENT: Final = 0
"""In ``Batch.conditions``: the key must be absent. Any other number is the revision it must have."""

SESSION_BYTES: Final = 16


def with_ttl(ttl_ms: int, value: bytes = b"") -> bytes:
    """The value of a ``PUT_EXPIRING`` or ``KEEP`` as it stands in a batch."""
    return ttl_ms.to_bytes(TTL_BYTES, "little") + value


def ttl_in(value: bytes) -> int:
    """The milliseconds that such a value begins with."""
    return int.from_bytes(value[:TTL_BYTES], "little")


def written_value(kind: int, value: bytes) -> bytes:
    """What a put of either kind stores."""
    return value[TTL_BYTES:] if kind == PUT_EXPIRING else value


class Outcome(IntEnum):
    """What became of one operation, one byte each in ``BatchResult.outcomes``. Numbers are never reused."""

    WRITTEN = 1
    DELETED = 2
    MISSING = 3
    """A delete of an absent key: applied, and nothing changed."""
    CONFLICT = 4
    """Its condition did not hold; not applied."""
    WRONG_SHARD = 5
    """The shard does not hold the key; certainly not applied."""
    ABORTED = 6
    """Another operation of the same atomic batch failed; not applied."""
    KEPT = 7
    """The condition of a ``KEEP`` held; the key's revision is as it was."""
    ADDED = 8
    """An ``ADD`` wrote the key; the new total is in ``BatchResult.found_revisions``."""
    NOT_ADDED = 9
    """The value is not a decimal integer, or the total would not fit in 64 bits; not applied."""


OUTCOMES_WITH_NUMBER: Final = bytes((Outcome.CONFLICT, Outcome.ADDED))
"""The outcomes that have an item in ``BatchResult.found_revisions``."""


@attrs.frozen(slots=True)
class Batch:
    """Writes of one session to one shard, frozen when first sent.

    ``session``: 16 random bytes. ``sequence``: the batch's number in its session, any order of
    arrival. ``answered_below``: the client holds results of all sequences below. ``opens_session``
    stands until one batch of the session was acknowledged by this shard. ``epoch``: the shard
    map's version the client used. ``kinds`` has one byte per operation; ``keys`` are routing keys;
    ``values`` are as long (empty for deletes); ``conditions`` is empty when no operation has one,
    else one number per operation. ``positions`` is empty unless the batch was regrouped after a
    map change: then it names, ascending, each operation's position in the batch first sent.

    ``groups`` is empty unless several atomic batches share this one. It then holds the size of each, in order, and
    ``atomic`` is false. Each group applies entirely or not at all, and sees the groups before it.

    ``cross_shard`` marks an atomic batch whose keys may be in any shards. It is sent to the shard of its lowest key,
    which coordinates the transaction.

    A batch without operations *closes* its session: the shard forgets it.
    """

    session: SessionId
    sequence: int
    answered_below: int
    opens_session: bool
    atomic: bool
    epoch: int
    kinds: bytes
    keys: Sequence[bytes]
    values: Sequence[bytes]
    conditions: Sequence[int] = ()
    positions: Sequence[int] = ()
    groups: Sequence[int] = ()
    cross_shard: bool = False


def group_ranges(groups: Sequence[int]) -> list[range]:
    """The indexes of the operations of each of ``Batch.groups``."""
    return [range(end - size, end) for size, end in zip(groups, accumulate(groups), strict=True)]


@attrs.frozen(slots=True)
class BatchResult:
    """What became of each operation of a batch, in order.

    Operation ``i`` of the batch has revision ``first_revision + i``, whatever its outcome: a batch of
    n takes n consecutive ones. ``found_revisions`` has one number per CONFLICT or ADDED outcome, in order:
    the revision the key had (0: absent), or the new total (``kv.counters.encode_total``).
    ``revisions`` is empty but for a transaction across shards and for a retry of *regrouped* operations,
    which first applied at different times: then it has one number per operation (0: not applied),
    and ``first_revision`` is the first of them.
    """

    first_revision: Revision
    outcomes: bytes
    found_revisions: tuple[Revision, ...] = ()
    revisions: tuple[Revision, ...] = ()

    def revision_of(self, operation: int) -> Revision:
        """The revision of the operation at that place in the batch."""
        return self.revisions[operation] if self.revisions else self.first_revision + operation


class Refusal(IntEnum):
    """Why a whole batch was not applied now. Numbers are never reused."""

    SESSION_EXPIRED = 1
    """Unknown or expired session without ``opens_session``, or a sequence below the window: outcome unknown."""
    SESSIONS_FULL = 2
    """The shard holds ``sessions_max`` sessions, all in use of late; certainly not applied."""
    WINDOW_FULL = 3
    """The sequence is ``session_window_max`` or more above the oldest unanswered one; certainly not applied."""
    KEY_HELD = 4
    """A transaction holds one of the keys. This entry applied nothing, and the leader proposes the batch again."""


ApplyResult: TypeAlias = BatchResult | Refusal


@attrs.frozen(slots=True)
class Stored:
    """A key's value and its revision, as they stand in the state of a shard."""

    revision: Revision
    value: bytes


@attrs.frozen(slots=True)
class Expiring(Stored):
    """The same of a key that ends once the log's time reaches ``expires_ms``."""

    expires_ms: int


Expiry: TypeAlias = tuple[int, bytes]
"""When a key was once to end, in milliseconds of the log's time, and the key.

It counts only while the key's record names that time: a plain put reads nothing, so it leaves the row behind.
"""
FIRST_EXPIRY: Final[Expiry] = (0, b"")
"""Earlier than every row."""


class BatchCodec(Protocol):
    """Encodes and decodes batches; Cap'n Proto in the real world, a plain codec in the simulated one."""

    def encode_batch(self, batch: Batch) -> bytes:
        """The bytes that travel and lie in the log; deterministic."""
        ...

    def decode_batch(self, payload: bytes, start: int = 0) -> Batch:
        """The batch that begins at the byte ``start`` of ``payload`` and ends with it.

        Raises ``InvalidArgument`` when it is malformed (shape only, not limits).
        """
        ...


TRANSACTIONS_NOT_IN_USE: Final = (
    "a transaction across shards needs feature level 2, which is not in use yet: finish the upgrade (see "
    "`shardraft level`), or give the keys a common {tag}"
)


def level_of(batch: Batch) -> int:
    """The feature level that must be in use before ``batch`` may be appended."""
    kinds = batch.kinds
    if batch.cross_shard:
        return TRANSACTIONS_LEVEL
    if batch.groups:
        return GROUPS_LEVEL
    if ADD in kinds:
        return ADD_LEVEL
    return 1 if not kinds or PUT_EXPIRING in kinds or KEEP in kinds else 0


def check_batch(
    batch: Batch, limits: Limits, shard: ShardId, key_range: KeyRange, epoch: int, slot_bytes: int = 0
) -> None:
    """Refuse a batch that must not be appended; it is then certainly not applied.

    A batch that passes can be applied by every replica for ever; one that does not would crash them all, or outgrow a
    limit. Checks are over whole columns, since every batch pays for them.

    ``slot_bytes``: how many leading bytes of each key are not the user's (2 with hash partitioning). Raises
    ``InvalidArgument``, ``TooLarge``, and ``WrongShard`` when not one of the keys lies in ``key_range``; a single key
    outside is that operation's own outcome.
    """
    try:
        _check_shape(batch, limits)
        _check_identity(batch, limits)
        if not batch.kinds:
            return
        _check_operations(batch, limits, slot_bytes)
    except (InvalidArgument, TooLarge) as refusal:
        refusal.shard = shard
        raise
    if not key_range.holds_all(batch.keys) and not any(key_range.holds(key) for key in batch.keys):
        raise WrongShard(epoch=epoch, shard=shard)


def _check_shape(batch: Batch, limits: Limits) -> None:
    count = len(batch.kinds)
    if count == 0 and batch.opens_session:
        raise InvalidArgument("a batch without operations cannot open a session")
    if count > limits.batch_operations_max:
        raise TooLarge(f"a batch of {count} operations is above the limit of {limits.batch_operations_max}")
    if len(batch.keys) != count or len(batch.values) != count:
        raise InvalidArgument(f"{count} operations have {len(batch.keys)} keys and {len(batch.values)} values")
    if len(batch.conditions) not in (0, count):
        raise InvalidArgument(f"{count} operations have {len(batch.conditions)} conditions")
    if len(batch.positions) not in (0, count):
        raise InvalidArgument(f"{count} operations have {len(batch.positions)} positions")
    if batch.groups and (batch.atomic or min(batch.groups) < 1 or sum(batch.groups) != count):
        raise InvalidArgument("the groups of a batch must cover all its operations, without the atomic flag")
    if batch.cross_shard and not (batch.atomic and count):
        raise InvalidArgument("a batch across shards must be atomic and have at least one operation")
    if (batch.atomic or batch.groups) and ADD in batch.kinds:
        raise InvalidArgument("an atomic batch cannot contain an add: use a transaction")


def _check_identity(batch: Batch, limits: Limits) -> None:
    if len(batch.session) != SESSION_BYTES:
        raise InvalidArgument(f"a session id has {SESSION_BYTES} bytes, not {len(batch.session)}")
    if not 0 <= batch.answered_below <= batch.sequence <= INTEGER_MAX:
        raise InvalidArgument(f"sequence {batch.sequence} lies below {batch.answered_below}, the first unanswered one")
    if not batch.positions:
        return
    if batch.atomic:
        raise InvalidArgument("an atomic batch is sent whole: its operations are never regrouped")
    if not all(earlier < later for earlier, later in pairwise(batch.positions)):
        raise InvalidArgument("the positions of a batch must ascend")
    # A client divides a batch of more operations than are allowed here, and each keeps its position.
    position_max = max(limits.batch_operations_max, CLIENT_OPERATIONS_MAX) - 1
    if batch.positions[0] < 0 or batch.positions[-1] > position_max:
        raise InvalidArgument(f"positions in a batch are 0 to {position_max}")


def _check_operations(batch: Batch, limits: Limits, slot_bytes: int) -> None:
    key_bytes_min, key_bytes_max, keys_bytes = measure(batch.keys)
    if is_all(batch.kinds, PUT):
        _, value_bytes_max, values_bytes = measure(batch.values)
    else:
        sizes = [_value_bytes(kind, batch.keys[place], batch.values[place]) for place, kind in enumerate(batch.kinds)]
        value_bytes_max, values_bytes = max(sizes), sum(sizes)
    if key_bytes_min <= slot_bytes:
        raise InvalidArgument("a key is empty")
    if key_bytes_max > limits.key_bytes_max + SLOT_BYTES:
        raise InvalidArgument(f"a key is longer than {limits.key_bytes_max} bytes")
    if value_bytes_max > limits.value_bytes_max:
        raise TooLarge(f"a value of {value_bytes_max} bytes is above the limit of {limits.value_bytes_max}")
    batch_bytes = keys_bytes + values_bytes - slot_bytes * len(batch.keys)
    if batch_bytes > limits.batch_bytes_max:
        raise TooLarge(f"a batch of {batch_bytes} bytes is above the limit of {limits.batch_bytes_max}")
    if batch.conditions and not (min(batch.conditions) >= 0 and max(batch.conditions) <= INTEGER_MAX):
        raise InvalidArgument("a condition is not a revision")


def _value_bytes(kind: int, key: bytes, value: bytes) -> int:
    """The size of the user's value in one operation; ``InvalidArgument`` unless ``value`` fits the kind."""
    if kind not in KINDS:
        raise InvalidArgument("a batch has an operation of unknown kind")
    if kind == ADD and len(value) != ADD_VALUE.size:
        raise InvalidArgument(f"the value of an add must have {ADD_VALUE.size} bytes, not {len(value)}")
    if kind == PUT or (not value and kind != PUT_EXPIRING):
        return len(value)
    if kind == DELETE:
        raise InvalidArgument("a delete has a value")
    if len(value) < TTL_BYTES or (kind == KEEP and len(value) > TTL_BYTES):
        raise InvalidArgument(f"a time to live has {TTL_BYTES} bytes")
    ttl_ms = ttl_in(value)
    if ttl_ms > TTL_MS_MAX or (kind == KEEP and not ttl_ms):
        raise InvalidArgument(f"a time to live is 1 to {TTL_MS_MAX} ms, not {ttl_ms}")
    if ttl_ms and len(key) > EXPIRING_KEY_BYTES_MAX:
        raise InvalidArgument(f"a key that expires is longer than {EXPIRING_KEY_BYTES_MAX - SLOT_BYTES} bytes")
    return len(value) - TTL_BYTES
