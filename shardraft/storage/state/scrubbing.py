"""Detects corruption that would make stored keys appear absent.

When a lookup finds no key, the rows on both sides of its position are verified. In addition, an idle host *scrubs* all
rows once a day. The scrub checks that each record of the main tree matches its checksum, that each row sorts after the
previous one and is found by a lookup, and that all rows together match the digests.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.kv.records import HEADER_BYTES, check_record
from shardraft.storage.environment import Environment
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.digests import DigestedTree, read_rows

SECONDS_BETWEEN: Final = 86_400.0

CHECKED_BYTES_MAX: Final = 64 << 10
"""The largest record that ``check_absent`` verifies every time it is next to a missing key.

Verifying a larger record costs as much as a dozen reads, so it is done once and recorded in ``_remembered``.
"""
REMEMBERED_MAX: Final = 1024
"""The capacity of ``_remembered``, which is cleared when it is full."""

_remembered: set[tuple[bytes, bytes]] = set()
"""The (database key, record header) pairs of large records whose checksums have been verified."""


def check_absent(cursor: Any, db_key: bytes) -> None:
    """Confirm that the main tree has no row at ``db_key`` after a lookup missed it. Raises ``StorageError`` otherwise.

    A record has a checksum, but the LMDB pages and separator keys that lead to it have none. A flipped bit there
    misdirects lookups, so that a stored key appears absent. This function therefore checks the two neighboring rows:
    both must match their checksums, which cover their keys, and ``db_key`` must sort between them. A corrupt key or
    separator anywhere in the tree violates one of these conditions: a misdirected lookup either ends next to the
    corrupt key, or at a position that contradicts the order of the rows.

    This does not detect a page that lost its last rows or was replaced by another page. The digests detect those.
    """
    if _is_at(cursor, db_key):
        raise misdirected_lookup(db_key)


def seek(cursor: Any, db_key: bytes) -> bool:
    """Move the cursor to the first row at or after ``db_key``. Returns whether there is such a row.

    Raises ``StorageError`` if the neighboring rows show that the lookup was misdirected.
    """
    _is_at(cursor, db_key)
    found: bool = cursor.set_range(db_key)
    return found


def _is_at(cursor: Any, db_key: bytes) -> bool:
    """Returns whether a row exists at ``db_key``, after verifying the rows on both sides of the lookup's position."""
    found = cursor.set_range(db_key)
    next_key = _checked_key(cursor) if found else b""
    if found and next_key < db_key:
        raise misdirected_lookup(db_key)
    if (cursor.prev() if found else cursor.last()) and _checked_key(cursor) >= db_key:
        raise misdirected_lookup(db_key)
    return next_key == db_key


def _checked_key(cursor: Any) -> bytes:
    """Return the database key at the cursor, after verifying it against the checksum in its record."""
    key, record = cursor.item()
    key = bytes(key)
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


class Scrubbing:
    """Verifies the main tree and then the expiry index, in small steps, once a day.

    Used only on the state thread. ``clock`` returns seconds.
    """

    def __init__(
        self,
        environment: Environment,
        keys: DigestedTree,
        expiries: DigestedTree,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._environment = environment
        self._keys = keys
        self._expiries = expiries
        self._tree = keys
        self._clock = clock
        self._next_seconds = 0.0

    def step(self) -> bool:
        """Verify the next rows. Returns False if the pass is complete and the next one is not yet due.

        Raises ``StorageError`` on corruption.
        """
        if self._clock() < self._next_seconds:
            return False
        if self._audit(self._tree):
            return True
        if self._tree is self._keys:
            self._tree = self._expiries
            return True
        self._tree, self._next_seconds = self._keys, self._clock() + SECONDS_BETWEEN
        return False

    def _audit(self, tree: DigestedTree) -> bool:
        with self._environment.reading(tree.name) as transaction, self._environment.error_context(tree.name.decode()):
            cursor, last = transaction.cursor(), tree.audited_to
            rows = read_rows(cursor, last + b"\0")
            for db_key, record in rows:
                if tree is self._keys:
                    check_record(db_key[SHARD_KEY.size :], record)
                if db_key <= last or not cursor.set_key(db_key):
                    raise misdirected_lookup(db_key)
                last = db_key
            tree.audit(rows)
        return bool(rows)
