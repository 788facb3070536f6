"""Rows of keys that expire, ordered by time: what may end next is found without looking at any other key.

They lie beside the keys, in the same homes, and are written and deleted with the same flush. They are not derived from
the records: a row stays when its key is written anew, and goes when the log's time has passed it, so that replicas
which flushed at different moments have the same ones.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence

from shardraft.errors import StorageError
from shardraft.kv.commands import FIRST_EXPIRY, Expiry
from shardraft.octets.functions import crc32
from shardraft.storage.environment import Cursor
from shardraft.storage.layout import EXPIRY_KEY, RENEWAL_MARK
from shardraft.storage.state.namespaces import KeyNamespace
from shardraft.storage.state.runs import DELETED, Row


def expiry_rows(namespace: int, expiries: Mapping[Expiry, bool]) -> list[Row]:
    """The rows of a home, ascending: with a checksum those that are new, as deletions those that are done."""
    places = [(EXPIRY_KEY.pack(namespace, expires_ms) + key, is_new) for (expires_ms, key), is_new in expiries.items()]
    return sorted((place, _checksum_of(place) if is_new else DELETED) for place, is_new in places)


def expiries_of(cursor: Cursor, namespace: KeyNamespace, after: Expiry = FIRST_EXPIRY) -> Iterator[Expiry]:
    """The rows of all shards in a home after ``after``, the earliest first. Raises ``StorageError`` for damage."""
    start = EXPIRY_KEY.pack(namespace.number, after[0]) + after[1]
    if not cursor.set_range(start):
        return
    renewals = namespace.prefix + RENEWAL_MARK
    for place, checksum in cursor:
        if not place.startswith(namespace.prefix) or place.startswith(renewals):
            return
        if checksum != _checksum_of(place):
            raise StorageError(
                f"a row of a key that expires, {place[EXPIRY_KEY.size :][:64]!r}, is damaged: the disk changed it; "
                "replace this host under a new id and check the disk"
            )
        if place != start:
            yield EXPIRY_KEY.unpack_from(place)[1], place[EXPIRY_KEY.size :]


def unowned_rows(rows: Sequence[Row], owners: Sequence[KeyNamespace]) -> list[Row]:
    """Deletions for those expiry and renewal rows of a home whose keys belong to none of its shards, ``owners``."""
    ordered = sorted(owners, key=lambda namespace: namespace.start)
    starts = [namespace.start for namespace in ordered]

    def is_owned(key: bytes) -> bool:
        after = bisect_right(starts, ordered[0].prefix + key)
        return after > 0 and ordered[after - 1].holds(key)

    return [(place, DELETED) for place, _ in rows if not is_owned(place[EXPIRY_KEY.size :])]


def _checksum_of(place: bytes) -> bytes:
    return crc32(place).to_bytes(4, "little")
