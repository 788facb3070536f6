"""The expiry index: rows of (expiry time, key) in time order, to find the keys that are due without reading others.

The rows use the same namespace as their keys, and are written and deleted by the same flush. They cannot be derived
from the records: a row stays when its key is overwritten, and is deleted only when log time has passed it. That way,
replicas have the same rows even if they flushed at different moments.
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
    """Return the rows of the expiry index to write for ``expiries``, in ascending order.

    An expiry that maps to True is added, with the checksum of its database key as the record. One that maps to False is
    deleted.
    """
    db_keys = [(EXPIRY_KEY.pack(namespace, expires_ms) + key, is_new) for (expires_ms, key), is_new in expiries.items()]
    return sorted((db_key, _checksum_of(db_key) if is_new else DELETED) for db_key, is_new in db_keys)


def expiries_of(cursor: Cursor, namespace: KeyNamespace, after: Expiry = FIRST_EXPIRY) -> Iterator[Expiry]:
    """Yield the expiry rows after ``after``, earliest first, of all shards that share the namespace.

    Raises ``StorageError`` if a row is corrupt.
    """
    start = EXPIRY_KEY.pack(namespace.number, after[0]) + after[1]
    if not cursor.set_range(start):
        return
    renewals = namespace.prefix + RENEWAL_MARK
    for db_key, checksum in cursor:
        if not db_key.startswith(namespace.prefix) or db_key.startswith(renewals):
            return
        if checksum != _checksum_of(db_key):
            raise StorageError(
                f"a row of a key that expires, {db_key[EXPIRY_KEY.size :][:64]!r}, is damaged: the disk changed it; "
                "replace this host under a new id and check the disk"
            )
        if db_key != start:
            yield EXPIRY_KEY.unpack_from(db_key)[1], db_key[EXPIRY_KEY.size :]


def unowned_rows(rows: Sequence[Row], owners: Sequence[KeyNamespace]) -> list[Row]:
    """Return deletions for the expiry and renewal ``rows`` whose keys are outside the ranges of all ``owners``.

    All ``rows`` and ``owners`` must be in the same namespace.
    """
    ordered = sorted(owners, key=lambda namespace: namespace.start)
    starts = [namespace.start for namespace in ordered]

    def is_owned(key: bytes) -> bool:
        after = bisect_right(starts, ordered[0].prefix + key)
        return after > 0 and ordered[after - 1].holds(key)

    return [(db_key, DELETED) for db_key, _ in rows if not is_owned(db_key[EXPIRY_KEY.size :])]


def _checksum_of(db_key: bytes) -> bytes:
    return crc32(db_key).to_bytes(4, "little")
