"""Homes: where the keys of a shard lie among those of the other shards of a host, and as which replica.

The *home* of a shard is the number that its keys lie under; the record of its machine state names it. It is the shard's
own number where the data directory was not raised to feature level 1 when the shard came. After that each new replica,
and each copy that is taken in, gets a number that was never used on this host: so a copy lies beside the state that it
replaces until it is whole, and a shard that comes back finds nothing of what it was.

A home may be shared by shards whose ranges do not overlap. So what belongs to a shard is its home *and* its range, and
rows that belong to none (``gaps``) are deleted a few at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Final

import attrs

from shardraft.shards.keyspace import KeyRange
from shardraft.storage.environment import Database, Transaction
from shardraft.storage.layout import REPLICA_PREFIX, SHARD_KEY, decode_replica, encode_replica, shard_key
from shardraft.types import ReplicaId, ShardId

FIRST_NAMESPACE: Final = 1 << 31
"""Homes that are no shard's number begin here: far above any number that a shard gets."""
BEHIND_ALL: Final = b"\xff" * 512
"""No row has so long a place."""

_start_of = attrgetter("start")


@attrs.frozen(slots=True)
class KeyNamespace:
    """The rows of one shard: those below ``prefix`` from the place ``start`` up to, and without, the place ``end``."""

    number: int
    prefix: bytes
    start: bytes
    end: bytes

    @classmethod
    def of(cls, number: int, key_range: KeyRange) -> KeyNamespace:
        """What a shard of that range has in the home ``number``."""
        prefix = SHARD_KEY.pack(number)
        end = prefix + key_range.end if key_range.end else behind(number)
        return cls(number, prefix, prefix + key_range.start, end)

    def holds(self, key: bytes) -> bool:
        """Whether a routing key in this home belongs to the shard."""
        return self.start <= self.prefix + key < self.end


class KeyNamespaces(dict[ShardId, KeyNamespace]):
    """The home of each shard, for readers on any thread. One that is not known here is looked up with ``read``."""

    def __init__(self, read: Callable[[ShardId], KeyNamespace | None]) -> None:
        super().__init__()
        self._read = read

    def __missing__(self, shard: ShardId) -> KeyNamespace:
        namespace = self._read(shard)
        if namespace is None:
            return KeyNamespace.of(
                shard, KeyRange(b"", b"")
            )  # It holds nothing, and what comes of that is the caller's.
        self[shard] = namespace
        return namespace


def gaps(namespaces: Iterable[KeyNamespace]) -> Iterator[tuple[bytes, bytes]]:
    """The places from the one up to, and without, the other that lie in none of ``namespaces``, ascending."""
    place = b""
    for namespace in sorted(namespaces, key=_start_of):
        if place < namespace.start:
            yield place, namespace.start
        place = max(place, namespace.end)
    if place < BEHIND_ALL:
        yield place, BEHIND_ALL


def behind(number: int) -> bytes:
    """The first place that a home does not have any more."""
    return SHARD_KEY.pack(number + 1) if number < 0xFFFF_FFFF else BEHIND_ALL


@attrs.frozen(slots=True)
class KeptReplica:
    """The highest replica number of one shard on this host; ``is_removed``: the host holds none any more."""

    replica: ReplicaId
    is_removed: bool


def put_replica(
    transaction: Transaction, meta: Database, shard: ShardId, replica: ReplicaId, *, is_removed: bool
) -> None:
    transaction.put(REPLICA_PREFIX + shard_key(shard), encode_replica(replica, is_removed=is_removed), db=meta)


def read_replica(transaction: Transaction, meta: Database, shard: ShardId) -> KeptReplica | None:
    """What is kept of ``shard``; None on a learner and where an earlier program made it. Raises ``StorageError``."""
    record = transaction.get(REPLICA_PREFIX + shard_key(shard), db=meta)
    return None if record is None else KeptReplica(*decode_replica(record))


def read_replicas(transaction: Transaction, meta: Database) -> dict[ShardId, KeptReplica]:
    """This host's replica numbers and tombstones, by shard. Raises ``StorageError``.

    A number that was removed is never used again (docs/protocol.md, "Members"): its record becomes a tombstone, which
    covers every lower number too, since a host holds one replica of a shard at a time and numbers only rise.
    """
    found: dict[ShardId, KeptReplica] = {}
    cursor = transaction.cursor(meta)
    is_there = cursor.set_range(REPLICA_PREFIX)
    while is_there and cursor.key().startswith(REPLICA_PREFIX):
        shard = SHARD_KEY.unpack(cursor.key()[len(REPLICA_PREFIX) :])[0]
        found[shard] = KeptReplica(*decode_replica(cursor.value()))
        is_there = cursor.next()
    return found
