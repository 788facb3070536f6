"""Key namespaces, which separate the keys of a host's shards, and the stored ids of the host's replicas.

A shard's *key namespace* is the number that prefixes its database keys. It is stored with the shard's machine state. A
shard that was created below feature level 1 uses its shard id. From level 1 on, each new replica and each incoming
snapshot gets a number that was never used on this host. So a snapshot can be written beside the state that it will
replace, and a shard that is removed and added again cannot see its old rows.

Shards with disjoint key ranges, such as the halves of a split, may share a namespace. A shard therefore owns only the
rows that are in both its namespace and its range. Rows that no shard owns (see ``gaps``) are deleted in small batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final

import attrs

from shardraft.shards.keyspace import KeyRange
from shardraft.storage.environment import Database, Transaction
from shardraft.storage.layout import (
    CATCH_UP_PREFIX,
    REPLICA_PREFIX,
    SHARD_KEY,
    decode_catch_up_index,
    decode_replica,
    encode_catch_up_index,
    encode_replica,
    shard_key,
)
from shardraft.types import Index, ReplicaId, ShardId

FIRST_NAMESPACE: Final = 1 << 31
"""The first allocated namespace number. It is far above any shard id, so it cannot collide with a level 0 namespace."""
AFTER_ALL_KEYS: Final = b"\xff" * 512
"""Sorts after every database key, since LMDB keys have at most 511 bytes."""

_start_of = attrgetter("start")


@attrs.frozen(slots=True)
class KeyNamespace:
    """The database keys that one shard owns: the range [``start``, ``end``) within the namespace ``number``."""

    number: int
    prefix: bytes
    """``number`` as four big-endian bytes. The shard's database keys are this prefix followed by a routing key."""
    start: bytes
    end: bytes

    @classmethod
    def of(cls, number: int, key_range: KeyRange) -> KeyNamespace:
        """Return the part of namespace ``number`` that a shard with this key range owns."""
        prefix = SHARD_KEY.pack(number)
        end = prefix + key_range.end if key_range.end else namespace_end(number)
        return cls(number, prefix, prefix + key_range.start, end)

    def holds(self, key: bytes) -> bool:
        """Returns whether a routing key is in the shard's range."""
        return self.start <= self.prefix + key < self.end


class KeyNamespaces(dict[ShardId, KeyNamespace]):
    """A cache of each shard's namespace, for readers on any thread. A missing entry is loaded by calling ``read``."""

    def __init__(self, read: Callable[[ShardId], KeyNamespace | None]) -> None:
        super().__init__()
        self._read = read

    def __missing__(self, shard: ShardId) -> KeyNamespace:
        namespace = self._read(shard)
        if namespace is None:
            # This host does not store the shard, so return an uncached placeholder. The caller must handle that case.
            return KeyNamespace.of(shard, KeyRange(b"", b""))
        self[shard] = namespace
        return namespace


def gaps(namespaces: Iterable[KeyNamespace]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the ranges [start, end) of database keys that none of ``namespaces`` covers, in ascending order."""
    db_key = b""
    for namespace in sorted(namespaces, key=_start_of):
        if db_key < namespace.start:
            yield db_key, namespace.start
        db_key = max(db_key, namespace.end)
    if db_key < AFTER_ALL_KEYS:
        yield db_key, AFTER_ALL_KEYS


def namespace_end(number: int) -> bytes:
    """Return the exclusive upper bound of the database keys in namespace ``number``."""
    return SHARD_KEY.pack(number + 1) if number < 0xFFFF_FFFF else AFTER_ALL_KEYS


@attrs.frozen(slots=True)
class ReplicaRecord:
    """This host's persistent record of its replica of one shard."""

    replica: ReplicaId
    """The highest replica id that this host has had for the shard. It never decreases."""
    is_removed: bool
    """Whether the record is a tombstone: that replica was removed, and the host has no replica of the shard."""


def put_replica(
    transaction: Transaction, meta: Database, shard: ShardId, replica: ReplicaId, *, is_removed: bool
) -> None:
    transaction.put(REPLICA_PREFIX + shard_key(shard), encode_replica(replica, is_removed=is_removed), db=meta)


def delete_replica(transaction: Transaction, meta: Database, shard: ShardId) -> None:
    transaction.delete(REPLICA_PREFIX + shard_key(shard), db=meta)


def read_replica(transaction: Transaction, meta: Database, shard: ShardId) -> ReplicaRecord | None:
    """Return the replica record of ``shard``. Raises ``StorageError`` if it is corrupt.

    Returns None if there is no record, as on a learner or for a shard that an older version created.
    """
    record = transaction.get(REPLICA_PREFIX + shard_key(shard), db=meta)
    return None if record is None else ReplicaRecord(*decode_replica(record))


def read_replicas(transaction: Transaction, meta: Database) -> dict[ShardId, ReplicaRecord]:
    """Return this host's replica ids and tombstones, by shard. Raises ``StorageError``.

    The id of a removed replica is never reused (docs/protocol/members.md), so its record becomes a tombstone. A
    tombstone also covers all lower ids, because a host has one replica of a shard at a time and ids only increase.
    """
    found: dict[ShardId, ReplicaRecord] = {}
    cursor = transaction.cursor(meta)
    is_there = cursor.set_range(REPLICA_PREFIX)
    while is_there and cursor.key().startswith(REPLICA_PREFIX):
        shard = SHARD_KEY.unpack(cursor.key()[len(REPLICA_PREFIX) :])[0]
        found[shard] = ReplicaRecord(*decode_replica(cursor.value()))
        is_there = cursor.next()
    return found


def put_catch_up_index(transaction: Transaction, meta: Database, shard: ShardId, index: Index) -> None:
    transaction.put(CATCH_UP_PREFIX + shard_key(shard), encode_catch_up_index(index), db=meta)


def delete_catch_up_index(transaction: Transaction, meta: Database, shard: ShardId) -> None:
    transaction.delete(CATCH_UP_PREFIX + shard_key(shard), db=meta)


def read_catch_up_index(transaction: Transaction, meta: Database, shard: ShardId) -> Index | None:
    """Return the index from which the replica serves reads, or None if an earlier version created it."""
    record = transaction.get(CATCH_UP_PREFIX + shard_key(shard), db=meta)
    return None if record is None else decode_catch_up_index(record)
