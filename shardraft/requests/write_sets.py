"""The changes with which a router repairs a read, and their encoding (docs/protocol/reads.md, "Whole reads")."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from shardraft.kv.transactions.encoding import Reader, Writer
from shardraft.types import Revision, ShardId

Row: TypeAlias = tuple[bytes, bytes, Revision, int]
"""A key, its value, its revision, and its remaining TTL in milliseconds (0 if it does not expire)."""

WRITTEN: Final = 1
INHERITING: Final = 2
"""A write that keeps the TTL of the key's previous row. The change's own TTL applies only if the key was absent."""
RENEWED: Final = 3
"""Only the TTL has changed."""
DELETED: Final = 4
READ: Final = 5
"""The key has not changed, but the write set depends on it. This and higher kinds are never applied."""
READ_RANGE: Final = 6
"""Like ``READ``, for the keys of the shard from ``key`` to below ``value``. An empty ``value`` is unbounded."""

_SHARD_BITS: Final = 32


class KeyEffect(NamedTuple):
    """What one operation did to a user key."""

    key: bytes
    kind: int
    value: bytes
    revision: Revision
    ttl_ms: int
    write_set: int = 0
    """The id of the transaction or atomic batch that the operation belongs to; 0 for a plain write or a renewal."""


def id_of_transaction(coordinator: ShardId, number: int) -> int:
    return 2 * number << _SHARD_BITS | coordinator


def id_of_batch(shard: ShardId, revision: Revision) -> int:
    """Return the id of the atomic batch that ``shard`` applied after ``revision``. A later split may divide it."""
    return (2 * revision + 1) << _SHARD_BITS | shard


def combined(earlier: KeyEffect, later: KeyEffect) -> KeyEffect:
    """Return one change with the effect of two consecutive changes of a key."""
    if later.kind == INHERITING:
        kind = INHERITING if earlier.kind == INHERITING else WRITTEN
        return KeyEffect(
            later.key, kind, later.value, later.revision, (later if earlier.kind == DELETED else earlier).ttl_ms
        )
    if later.kind != RENEWED or earlier.kind == RENEWED:
        return later
    kind = DELETED if earlier.kind == DELETED else WRITTEN
    return KeyEffect(later.key, kind, earlier.value, earlier.revision, later.ttl_ms)


def row_after(row: Row | None, change: KeyEffect) -> Row | None:
    """Return the row of a key after ``change``. None stands for an absent key."""
    key = change.key
    before = KeyEffect(key, DELETED, b"", 0, 0) if row is None else KeyEffect(key, WRITTEN, row[1], row[2], row[3])
    after = combined(before, change)
    return None if after.kind == DELETED else (key, after.value, after.revision, after.ttl_ms)


class PartChanges:
    """One shard's reply in a round that ends at the revision ``target``. It has the changes up to ``reached``."""

    def __init__(
        self, reached: Revision, target: Revision, changes: list[KeyEffect], transactions: Sequence[int]
    ) -> None:
        self.reached = reached
        self.target = target
        self.changes = changes
        self.transactions = transactions
        """In round 2, the ids of the transactions across shards that changed a requested key."""


def encode_part_changes(part: PartChanges) -> bytes:
    writer, changes = Writer(), part.changes
    ids = [*[each.write_set for each in changes], *part.transactions]
    writer.numbers([part.reached, part.target, *[each.revision for each in changes]])
    writer.numbers([each.ttl_ms for each in changes])
    writer.numbers([each >> _SHARD_BITS for each in ids])
    writer.numbers([each % (1 << _SHARD_BITS) for each in ids])
    writer.strings([bytes([each.kind for each in changes]), *[each.key for each in changes]])
    writer.strings([each.value for each in changes])
    return writer.finish()


def decode_part_changes(encoded: bytes) -> PartChanges:
    """Raises ``ValueError`` if the bytes are malformed."""
    reader = Reader(encoded)
    revisions, ttls_ms = reader.numbers(), reader.numbers()
    ids = [high << _SHARD_BITS | low for high, low in zip(reader.numbers(), reader.numbers(), strict=True)]
    keys, values = reader.strings(), reader.strings()
    count = len(values)
    if not (len(revisions) - 2 == len(ttls_ms) == len(keys) - 1 == count <= len(ids) and len(keys[0]) == count):
        raise ValueError("columns of different lengths")
    changes = [
        KeyEffect(keys[n + 1], keys[0][n], values[n], revisions[n + 2], ttls_ms[n], ids[n]) for n in range(count)
    ]
    return PartChanges(revisions[0], revisions[1], changes, ids[count:])
