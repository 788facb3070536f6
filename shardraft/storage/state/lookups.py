"""Looks up keys in the runs and the main tree, and verifies the rows of the main tree and the expiry index.

A record has a checksum, but the LMDB pages and separator keys that lead to it have none. A flipped bit there, or in a
row's key, misdirects searches. A misdirected search ends next to the corrupt key, or at a position that contradicts the
order of the rows. So ``TreeCursor`` verifies the rows on both sides of each position, and every row that it passes.

This module is compiled, because its code runs for every key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, check_record, decode_record
from shardraft.kv.time_slice import TimeSlice
from shardraft.octets.functions import crc32
from shardraft.storage.environment import CORRUPTION_ADVICE
from shardraft.storage.layout import EXPIRY_INDEXES_KEY, EXPIRY_KEY, SHARD_KEY
from shardraft.storage.state.runs import Row
from shardraft.storage.state.seals import VisibleRuns

CHECKED_BYTES_MAX: Final = 64 << 10
"""The largest record that is verified every time a search ends next to it.

Verifying a larger record costs as much as a dozen reads, so it is done once and recorded in ``_remembered``.
"""
REMEMBERED_MAX: Final = 1024
"""The capacity of ``_remembered``, which is cleared when it is full."""
NEIGHBOR_BYTES_MAX: Final = 4 << 20
NEIGHBOR_EXCESS_BYTES: Final = 4 << 10
"""``write_rows`` reads up to ``NEIGHBOR_BYTES_MAX`` of neighboring records, and for each row two more of its own size
plus ``NEIGHBOR_EXCESS_BYTES``. Beyond that it checks only the order of the keys.

A key can be verified only with its whole record, so small keys among large values would otherwise read gigabytes.
"""
GAP_ROWS_MIN: Final = 4
"""``write_rows`` inserts at least this many adjacent new rows together. Fewer are faster one by one."""
_PREFIX_BYTES: Final[int] = SHARD_KEY.size
_AFTER_ALL_KEYS: Final = bytes([255]) * 512
"""Sorts after every database key, because LMDB limits keys to 511 bytes."""

_remembered: set[tuple[bytes, bytes]] = set()
"""The (database key, record header) pairs of large records whose checksums have been verified."""


class RowVerifier:
    """Verifies single rows of one tree, in which ``infix`` is between the namespace and the routing key of a record.

    A record's checksum omits its namespace. So a row must also be within its namespace's *extent*: from the lowest to
    the highest key that the namespace has had since the start. Extents only grow, so they suit every transaction.
    """

    def __init__(self, infix: bytes) -> None:
        self.infix = infix
        self.extents: dict[bytes, tuple[bytes, bytes]] = {}

    def extend(self, lowest: bytes, highest: bytes) -> None:
        """Include these keys of one namespace in its extent. Call this before their rows are committed."""
        low, high = self.extents.get(lowest[:_PREFIX_BYTES], (lowest, highest))
        self.extents[lowest[:_PREFIX_BYTES]] = min(low, lowest), max(high, highest)

    def verify(self, db_key: bytes, record: bytes) -> None:
        """Raise ``StorageError`` unless the row is intact."""
        if self.check_checksum(db_key, record):
            low, high = self.extents.get(db_key[:_PREFIX_BYTES], (b"", b""))
            if not low <= db_key <= high:
                raise misdirected_lookup(db_key)

    def check_checksum(self, db_key: bytes, record: bytes) -> bool:
        """Raise ``StorageError`` unless the row matches its checksum. Returns whether that omits the namespace."""
        if not self.infix or db_key.startswith(self.infix, _PREFIX_BYTES):
            check_record(db_key[_PREFIX_BYTES + len(self.infix) :], record)
            return True
        # An expiry row has only a checksum of its whole key. The list of indexes is verified when it is decoded.
        if record != crc32(db_key).to_bytes(4, "little") and db_key != EXPIRY_INDEXES_KEY:
            raise StorageError(
                f"a row of a key that expires, {db_key[EXPIRY_KEY.size :][:64]!r}, is damaged: {CORRUPTION_ADVICE}"
            )
        return False


class TreeCursor:
    """Wraps an LMDB cursor of the main tree or the expiry index. Every move raises ``StorageError`` on corruption.

    It does not detect a page that lost its last rows, or was replaced by an older version. The digests detect those.
    """

    def __init__(self, cursor: Any, verifier: RowVerifier) -> None:
        self._cursor = cursor
        self._verifier = verifier
        self._key = self._record = b""
        """The current row. The record is empty if it is large, and was not read."""
        self.bytes_left = 1 << 60
        """How many more bytes of records a move may read in order to verify their keys."""

    def key(self) -> bytes:
        """Return the key of the current row, which is empty beyond either end of the tree."""
        return self._key

    def value(self) -> bytes:
        if not self._record:
            self._record = bytes(self._cursor.value())
            self._verifier.verify(self._key, self._record)
        return self._record

    def get(self, db_key: bytes) -> bytes | None:
        """Return the unverified record of ``db_key``, or None if its absence is proven. This loses the position."""
        record = self._cursor.get(db_key)
        if record is None:
            self.check_absent(db_key)
            return None
        return bytes(record)

    def check_absent(self, db_key: bytes) -> tuple[bytes, bytes]:
        """Verify that a search has rightly missed ``db_key``. Returns the keys on both sides."""
        previous_key = self._search(db_key)
        if self._key == db_key:
            raise misdirected_lookup(db_key)
        return previous_key, self._key or _AFTER_ALL_KEYS

    def check_inserted(self, db_key: bytes, above: bytes, below: bytes) -> bytes:
        """Verify the rows on both sides of ``db_key``, which the LMDB cursor has just inserted. Returns the next key.

        The rows ``above`` and ``below`` are known to have been adjacent and intact.
        """
        self._key = db_key
        if self._step(False):
            self._move(True, False)
            if self._key == above and db_key < below:
                return below
            self._cursor.next()
            self._key = db_key
        self._move(self._cursor.next(), True)
        return self._key or _AFTER_ALL_KEYS

    def set_range(self, db_key: bytes) -> bool:
        """Move to the first row at or after ``db_key``. Returns whether there is such a row."""
        self._search(db_key)
        return bool(self._key)

    def next(self) -> bool:
        return bool(self._key) and self._move(self._cursor.next(), True)

    def prev(self) -> bool:
        """Move to the previous row, or from beyond the end to the last row. Returns whether there is one."""
        return self._move(self._cursor.prev() if self._key else self._cursor.last(), False)

    def rows(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Yield the routing keys and verified records in [``start``, ``end``), a range within one namespace."""
        if not self.set_range(start) or self._key >= end:
            return
        previous, highest = b"", self._verifier.extents[start[:_PREFIX_BYTES]][1]
        limit = min(end, highest + b"\0")
        db_key: bytes
        record: bytes
        for db_key, record in self._cursor:
            if not previous < db_key < limit:
                self._key = previous
                self._move(True, True)  # The row that ends a scan must be intact too.
                return
            previous, key = db_key, db_key[_PREFIX_BYTES:]
            check_record(key, record)
            yield key, record

    def rows_back(self, start: bytes, end: bytes) -> Iterator[Row]:
        """Like ``rows``, in descending order."""
        self.set_range(end)
        if not self.prev() or self._key < start:
            return
        previous, limit = end, max(start, self._verifier.extents[start[:_PREFIX_BYTES]][0])
        db_key: bytes
        record: bytes
        for db_key, record in self._cursor.iterprev():
            if db_key >= previous or db_key < limit:
                self._key = previous
                self._move(True, False)
                return
            previous, key = db_key, db_key[_PREFIX_BYTES:]
            check_record(key, record)
            yield key, record

    def _search(self, db_key: bytes) -> bytes:
        """Move like ``set_range``, and verify the rows on both sides. Returns the key of the one before."""
        cursor = self._cursor
        next_key = self._load(cursor.set_range(db_key))
        next_record = self._record
        previous_key = self._load(self._step(False) if next_key else cursor.last())
        self._key, self._record = next_key, next_record
        if previous_key >= db_key or (next_key and next_key < db_key):
            raise misdirected_lookup(db_key)
        is_boundary = previous_key[:_PREFIX_BYTES] != next_key[:_PREFIX_BYTES]
        if previous_key and is_boundary:
            self._check_order(previous_key, False)
        if previous_key and next_key:
            cursor.next()  # A second search could end elsewhere if the page is corrupt.
        if next_key and is_boundary:
            self._check_order(next_key, True)
        return previous_key

    def _move(self, is_found: bool, is_forward: bool) -> bool:
        """Verify the row to which the LMDB cursor has just moved from the current row, if there is one."""
        left_key = self._key
        key = self._load(is_found)
        if key and left_key:
            if (key <= left_key) if is_forward else (key >= left_key):
                raise misdirected_lookup(key)
            if not key.startswith(left_key[:_PREFIX_BYTES]):
                self._check_order(key, is_forward)
        return is_found

    def _check_order(self, db_key: bytes, is_forward: bool) -> None:
        """Check the order of ``db_key``, which is at the LMDB cursor and next to another namespace, and the row beyond.

        Otherwise a row in the middle of a namespace could pass as a row of another one, whose extent overlaps.
        """
        if self._step(is_forward):
            beyond = bytes(self._cursor.key())
            if (beyond <= db_key) if is_forward else (beyond >= db_key):
                raise misdirected_lookup(db_key)
            self._step(not is_forward)

    def _step(self, is_forward: bool) -> bool:
        """Move the LMDB cursor by one row. At an end of the tree, return False and keep its position."""
        cursor = self._cursor
        if cursor.next() if is_forward else cursor.prev():
            return True
        if is_forward:
            cursor.last()
        else:
            cursor.first()
        return False

    def _load(self, is_found: bool) -> bytes:
        """Make the row at the LMDB cursor the current row, if there is one. Verifies it, and returns its key."""
        self._key = self._record = b""
        if is_found and self.bytes_left <= 0:
            self._key = bytes(self._cursor.key())
        elif is_found:
            # A merge does this twice for each new key, and ``bytes`` is slow even if it has nothing to copy.
            row: tuple[Any, Any] = self._cursor.item()
            stored_key, record = row
            key = stored_key if isinstance(stored_key, bytes) else bytes(stored_key)
            self._key = key
            self.bytes_left -= len(record)
            if len(record) <= CHECKED_BYTES_MAX:
                self._record = record if isinstance(record, bytes) else bytes(record)
                self._verifier.verify(key, self._record)
            elif (known := (key, bytes(record[:HEADER_BYTES]))) not in _remembered:
                self._verifier.verify(key, bytes(record))
                if len(_remembered) >= REMEMBERED_MAX:
                    _remembered.clear()
                _remembered.add(known)
        return self._key


def look_up_keys(
    transaction: Any,
    runs: VisibleRuns,
    verifier: RowVerifier,
    prefix: bytes,
    keys: Iterable[bytes],
    bytes_max: int,
    time_slice: TimeSlice,
) -> list[Stored | None]:
    """Return the values of the first ``keys`` in the namespace ``prefix``; see ``host.ports.Store.get_many``.

    The transaction's default database must be the main tree, and ``verifier`` that of the main tree.
    """
    found: list[Stored | None] = []
    tree: TreeCursor | None = None
    absent_above = absent_below = b""
    for key in keys:
        if not time_slice.count_read() and found:
            break
        db_key = prefix + key
        record = runs.find(transaction, db_key) if runs.runs else None
        if record is not None:
            stored = decode_record(key, record) if record else None
        elif absent_above < db_key < absent_below:
            stored = None
        elif (in_tree := transaction.get(db_key)) is not None:
            record = bytes(in_tree)
            stored = decode_record(key, record)
        else:
            # New keys often lie between the same two rows, which then need only one check.
            tree = TreeCursor(transaction.cursor(), verifier) if tree is None else tree
            absent_above, absent_below = tree.check_absent(db_key)
            stored = None
        found.append(stored)
        if record and stored is not None:
            time_slice.count_bytes(len(record))
            bytes_max -= len(stored.value)
            if bytes_max < 0:
                break
    return found


def absent_keys(
    transaction: Any, runs: VisibleRuns, verifier: RowVerifier, prefix: bytes, keys: list[bytes]
) -> set[bytes]:
    """Return those of ``keys`` for which ``look_up_keys`` would find no value, without decoding the others."""
    cursor = transaction.cursor()
    tree = TreeCursor(cursor, verifier)
    absent: set[bytes] = set()
    absent_above = absent_below = b""
    for key in keys:
        db_key = prefix + key
        record = runs.find(transaction, db_key) if runs.runs else None
        if record is None and not absent_above < db_key < absent_below:
            if cursor.set_key(db_key):
                continue
            absent_above, absent_below = tree.check_absent(db_key)
        if not record:
            absent.add(key)
    return absent


def write_rows(cursor: Any, verifier: RowVerifier, rows: Sequence[Row]) -> list[Row]:
    """Write ascending rows; an empty record deletes its key. Returns the keys and checksums of the replaced rows.

    A corrupt key can misdirect a write, which then leaves the old row behind. And a new row next to a corrupt one would
    hide it from the lookups of its true key. So the neighbors of each new row are verified. So is each replaced row,
    because one whose key has flipped into a written key would vanish even from the digests.
    """
    tree = TreeCursor(cursor, verifier)
    tree.bytes_left = NEIGHBOR_BYTES_MAX
    replaced: list[Row] = []
    above = below = b""
    written = 0
    for position, (db_key, record) in enumerate(rows):
        tree.bytes_left += 2 * (len(record) + NEIGHBOR_EXCESS_BYTES)
        if position < written:
            continue
        old: bytes | None = cursor.replace(db_key, record) if record else cursor.pop(db_key)
        if old is not None:
            verifier.check_checksum(db_key, old)
            replaced.append((db_key, old[:4]))
        elif record:
            below = tree.check_inserted(db_key, above, below)
            written = _fill_gap(cursor, rows, position, below)
            above = rows[written - 1][0]
        elif db_key >= below:
            above, below = tree.check_absent(db_key)
    return replaced


def _fill_gap(cursor: Any, rows: Sequence[Row], inserted: int, below: bytes) -> int:
    """Insert the rows that belong between ``rows[inserted]`` and its verified neighbor ``below``, if they are many.

    Returns the position of the first row that remains to be written.
    """
    start = inserted + 1
    end = start
    while end < len(rows) and below > rows[end][0] > rows[end - 1][0] and rows[end][1]:
        end += 1
    if end - start < GAP_ROWS_MIN:
        return start
    cursor.putmulti(rows[start:end])
    # A corrupt separator key can misdirect any of these rows, so read their keys back.
    expected = [row[0] for row in rows[inserted:end]]
    if below != _AFTER_ALL_KEYS:
        expected.append(below)
    if not cursor.set_key(expected[0]) or list(islice(cursor.iternext(values=False), len(expected))) != expected:
        raise misdirected_lookup(expected[0])
    return end


def misdirected_lookup(db_key: bytes) -> StorageError:
    """Return the exception to raise when corruption has misdirected a lookup of ``db_key``."""
    return StorageError(
        f"the keys around {db_key[SHARD_KEY.size :][:64]!r} are damaged, so lookups fail: the disk "
        "changed them; replace this host under a new id and check the disk"
    )
