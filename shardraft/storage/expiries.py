"""Rows of keys that expire, ordered by time: what may end next is found without looking at any other key.

They lie beside the keys, in the same homes, and are written and deleted with the same flush. They are not derived from
the records: a row stays when its key is written anew, and goes when the log's time has passed it, so that replicas
which flushed at different moments have the same ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from shardraft.errors import StorageError
from shardraft.kv.commands import FIRST_EXPIRY, Expiry
from shardraft.octets.functions import crc32
from shardraft.storage.environment import Cursor
from shardraft.storage.homes import Home, behind
from shardraft.storage.layout import EXPIRY_KEY, SHARD_KEY


def put_expiries(cursor: Cursor, home: int, expiries: Iterable[Expiry]) -> None:
    """Write new rows of a home."""
    places = sorted(EXPIRY_KEY.pack(home, expires_ms) + key for expires_ms, key in expiries)
    cursor.putmulti([(place, _checksum_of(place)) for place in places])


def change_expiries(cursor: Cursor, home: int, expiries: Mapping[Expiry, bool]) -> None:
    """Write the rows that are new, and delete those that are done."""
    put_expiries(cursor, home, (expiry for expiry, is_new in expiries.items() if is_new))
    for (expires_ms, key), is_new in expiries.items():
        if not is_new and cursor.set_key(EXPIRY_KEY.pack(home, expires_ms) + key):
            cursor.delete()


def expiries_of(cursor: Cursor, home: Home, after: Expiry = FIRST_EXPIRY) -> Iterator[Expiry]:
    """A shard's rows behind ``after``, the earliest first. Raises ``StorageError`` for one that is damaged."""
    start = EXPIRY_KEY.pack(home.number, after[0]) + after[1]
    if not cursor.set_range(start):
        return
    for place, checksum in cursor:
        if not place.startswith(home.prefix):
            return
        if checksum != _checksum_of(place):
            raise StorageError(
                f"a row of a key that expires, {place[EXPIRY_KEY.size :][:64]!r}, is damaged: the disk changed it; "
                "replace this host under a new id and check the disk"
            )
        key = place[EXPIRY_KEY.size :]
        if place != start and home.start <= home.prefix + key < home.end:
            yield EXPIRY_KEY.unpack_from(place)[1], key


def delete_expiries(cursor: Cursor, homes: set[bytes], rows_max: int) -> int:
    """Delete up to ``rows_max`` rows of homes that are none of these prefixes; how many that were."""
    deleted = 0
    cursor.first()
    while (prefix := cursor.key()[: SHARD_KEY.size]) and deleted < rows_max:
        if prefix in homes:
            cursor.set_range(behind(SHARD_KEY.unpack(prefix)[0]))
        else:
            cursor.delete()
            deleted += 1
    return deleted


def _checksum_of(place: bytes) -> bytes:
    return crc32(place).to_bytes(4, "little")
