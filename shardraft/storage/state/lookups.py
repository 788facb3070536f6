"""Looks up keys in the runs and the main tree, and verifies the rows on both sides of a key that is not found.

This module is compiled, because its code runs for every key.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, check_record, decode_record
from shardraft.kv.time_slice import TimeSlice
from shardraft.octets.functions import find_row
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.runs import damaged_leaf

CHECKED_BYTES_MAX: Final = 64 << 10
"""The largest record that ``check_absent`` verifies every time it is next to a missing key.

Verifying a larger record costs as much as a dozen reads, so it is done once and recorded in ``_remembered``.
"""
REMEMBERED_MAX: Final = 1024
"""The capacity of ``_remembered``, which is cleared when it is full."""
_AFTER_ALL_KEYS: Final = bytes([255]) * 512
"""Sorts after every database key, because LMDB limits keys to 511 bytes."""

_remembered: set[tuple[bytes, bytes]] = set()
"""The (database key, record header) pairs of large records whose checksums have been verified."""


def look_up_keys(
    transaction: Any,
    runs: Sequence[Any],
    large: Collection[tuple[int, bytes]],
    prefix: bytes,
    keys: Iterable[bytes],
    bytes_max: int,
    time_slice: TimeSlice,
) -> list[Stored | None]:
    """Return the values of the first ``keys`` in the namespace ``prefix``; see ``host.ports.Store.get_many``.

    The transaction's default database must be the main tree. ``runs`` and ``large`` are those of ``VisibleRuns``.
    """
    cursors = [transaction.cursor(run) for run in runs]
    found: list[Stored | None] = []
    tree: Any = None
    absent_above = absent_below = b""
    for key in keys:
        if not time_slice.count_read() and found:
            break
        db_key = prefix + key
        record = _find_in_runs(cursors, large, db_key) if cursors else None
        if record is None and not absent_above < db_key < absent_below:
            in_tree = transaction.get(db_key)
            if in_tree is None:
                # New keys often lie between the same two rows, which then need only one check.
                tree = transaction.cursor() if tree is None else tree
                absent_above, absent_below = check_absent(tree, db_key)
            else:
                record = bytes(in_tree)
        if not record:
            found.append(None)
            continue
        stored = decode_record(key, record)
        found.append(stored)
        time_slice.count_bytes(len(record))
        bytes_max -= len(stored.value)
        if bytes_max < 0:
            break
    return found


def absent_keys(transaction: Any, runs: Sequence[Any], prefix: bytes, keys: list[bytes]) -> set[bytes]:
    """Return those of ``keys`` for which ``look_up_keys`` would find no value, without decoding the others."""
    cursors, tree = [transaction.cursor(run) for run in runs], transaction.cursor()
    absent: set[bytes] = set()
    absent_above = absent_below = b""
    for key in keys:
        db_key = prefix + key
        record = _find_in_runs(cursors, (), db_key)
        if record is None and not absent_above < db_key < absent_below:
            if tree.set_key(db_key):
                continue
            absent_above, absent_below = check_absent(tree, db_key)
        if not record:
            absent.add(key)
    return absent


def _find_in_runs(cursors: list[Any], large: Collection[tuple[int, bytes]], db_key: bytes) -> bytes | None:
    """Return the newest record of ``db_key``, which is empty for a deletion, or None if no run has the key."""
    try:
        for position, cursor in enumerate(cursors):
            if cursor.set_range(db_key):
                if large and (key := bytes(cursor.key())) != db_key and (position, key) in large:
                    continue  # ``value`` would read every page of another key's record.
                record = find_row(cursor.value(), db_key)
                if record is not None:
                    return record
    except ValueError as error:
        raise damaged_leaf(db_key) from error
    return None


def check_absent(cursor: Any, db_key: bytes, order_only: bool = False) -> tuple[bytes, bytes]:
    """Confirm that a tree has no row at ``db_key`` after a lookup missed it. Raises ``StorageError`` otherwise.

    A record has a checksum, but the LMDB pages and separator keys that lead to it have none. A flipped bit there
    misdirects lookups, so that a stored key appears absent. This function therefore checks the two neighboring rows:
    both must match their checksums, which cover their keys, and ``db_key`` must sort between them. A corrupt key or
    separator anywhere in the tree violates one of these conditions: a misdirected lookup either ends next to the
    corrupt key, or at a position that contradicts the order of the rows.

    This does not detect a page that lost its last rows or was replaced by another page. The digests detect those.

    Returns the database keys of the two rows. ``order_only`` skips the checksums, for the expiries database, whose
    rows have other formats.
    """
    previous_key, next_key = _neighbors(cursor, db_key, order_only)
    if next_key == db_key:
        raise misdirected_lookup(db_key)
    return previous_key, next_key


def seek(cursor: Any, db_key: bytes, order_only: bool = False) -> bool:
    """Move the cursor to the first row at or after ``db_key``. Returns whether there is such a row.

    Raises ``StorageError`` if the neighboring rows show that the lookup was misdirected; see ``check_absent``.
    """
    _neighbors(cursor, db_key, order_only)
    found: bool = cursor.set_range(db_key)
    return found


def _neighbors(cursor: Any, db_key: bytes, order_only: bool) -> tuple[bytes, bytes]:
    """Verify the last row before ``db_key`` and the first row at or after it, and return their database keys."""
    found = cursor.set_range(db_key)
    next_key = _checked_key(cursor, order_only) if found else _AFTER_ALL_KEYS
    if next_key < db_key:
        raise misdirected_lookup(db_key)
    if not (cursor.prev() if found else cursor.last()):
        return b"", next_key
    previous_key = _checked_key(cursor, order_only)
    if previous_key >= db_key:
        raise misdirected_lookup(db_key)
    return previous_key, next_key


def _checked_key(cursor: Any, order_only: bool) -> bytes:
    """Return the database key at the cursor. Unless ``order_only``, verify it against the checksum in its record."""
    stored_key, record = cursor.item()
    key = bytes(stored_key)
    if order_only:
        return key
    if len(record) <= CHECKED_BYTES_MAX:
        check_record(key[SHARD_KEY.size :], bytes(record))
    elif (known := (key, bytes(record[:HEADER_BYTES]))) not in _remembered:
        check_record(key[SHARD_KEY.size :], bytes(record))
        if len(_remembered) >= REMEMBERED_MAX:
            _remembered.clear()
        _remembered.add(known)
    return key


def misdirected_lookup(db_key: bytes) -> StorageError:
    """Return the exception to raise when corruption has misdirected a lookup of ``db_key``."""
    return StorageError(
        f"the keys around {db_key[SHARD_KEY.size :][:64]!r} are damaged, so lookups fail: the disk "
        "changed them; replace this host under a new id and check the disk"
    )
