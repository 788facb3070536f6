"""Digests of the main tree and the expiry index, which detect missing and stale rows.

A record's checksum covers only that record. If the disk drops a write, an older page remains, and all its records have
valid checksums. So each key namespace has a *digest* in each tree: the number of its rows and the sum of their
checksums. A write adds the rows that it stores and subtracts the rows that it replaces, in the same transaction. A
wrong row therefore remains detectable even after it is overwritten. See docs/internals/storage.md, "Digests".
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import Final

from shardraft.errors import StorageError
from shardraft.octets.functions import digest_rows
from shardraft.octets.plain import DIGEST_OF_A_ROW
from shardraft.storage.environment import CORRUPTION_ADVICE, Cursor, Environment, Transaction
from shardraft.storage.layout import SHARD_KEY, Digests, NamespaceDigests
from shardraft.storage.state.lookups import RowVerifier, write_rows
from shardraft.storage.state.namespaces import AFTER_ALL_KEYS, namespace_end
from shardraft.storage.state.runs import Row

STEP_ROWS_MAX: Final = 1024
"""The most rows that one ``read_rows`` call returns, which takes a few milliseconds. See also ``STEP_BYTES_MAX``."""
STEP_BYTES_MAX: Final = 4 << 20
DELETED_BYTES_MAX: Final = 32 << 20
"""The limit on record bytes per ``DigestedTree.delete``. Deleted records must be read to subtract their checksums."""

_key_of: Final = itemgetter(0)


class DigestedTree:
    """An LMDB database, together with the digests of its key namespaces. Used only on the state thread.

    Every key must begin with a namespace prefix, and every record with a checksum.
    """

    def __init__(self, environment: Environment, name: bytes, digests: NamespaceDigests, verifier: RowVerifier) -> None:
        self.verifier = verifier
        self.name = name
        self.database = environment.database(name)
        self.digests = digests
        """The expected digest of each namespace.

        It is updated before the transaction commits and is never rolled back, so no write may follow a failed
        transaction.
        """
        self.audited_to = b""
        """The last database key that the current audit has read, or empty if no audit is in progress.

        An audit recomputes the digests from the stored rows, in steps, and compares them with ``digests``.
        """
        self._audited: NamespaceDigests = {}
        """The digests that the current audit has computed from the rows up to ``audited_to``.

        Writes in that range update these digests too, so an audit never has to restart.
        """
        with environment.reading(name) as transaction:
            cursor = transaction.cursor()
            for prefix in digests:
                if cursor.set_range(start := prefix + verifier.infix) and (lowest := cursor.key()).startswith(start):
                    end = namespace_end(*SHARD_KEY.unpack(prefix))
                    if cursor.prev() if cursor.set_range(end) else cursor.last():
                        verifier.extend(lowest, cursor.key())

    def put(self, transaction: Transaction, rows: Sequence[Row]) -> None:
        """Write rows, in ascending order, and update the digests. An empty record deletes its key."""
        self._count(rows, 1)  # The extents must include the new rows, which are verified as neighbors.
        self._count(write_rows(transaction.cursor(self.database), self.verifier, rows), -1)

    def fill(self, transaction: Transaction, rows: Sequence[Row]) -> None:
        """Like ``put``, but append rows that sort after all keys: LMDB then fills pages instead of halving them."""
        cursor = transaction.cursor(self.database)
        if rows and (not cursor.last() or cursor.key() < rows[0][0]):
            cursor.putmulti(rows, append=True)
            self._count(rows, 1)
        else:
            self.put(transaction, rows)

    def delete(self, transaction: Transaction, start: bytes, end: bytes, rows_max: int) -> int:
        """Delete up to ``rows_max`` rows from the start of [``start``, ``end``). Returns the number deleted."""
        cursor = transaction.cursor(self.database)
        deleted = deleted_bytes = 0
        while deleted_bytes < DELETED_BYTES_MAX and (rows := read_rows(cursor, start, end, rows_max - deleted)):
            cursor.set_range(start)
            for db_key, record in rows:
                self.verifier.verify(db_key, record)  # A flipped bit may have moved a shard's row here.
                cursor.delete()
                deleted_bytes += len(record)
            self._count(rows, -1)
            deleted += len(rows)
        return deleted

    def _count(self, rows: Sequence[Row], sign: int) -> None:
        _add(self.digests, rows, sign)
        for prefix, some in _by_namespace(rows) if sign > 0 else ():
            if (first := bisect_left(some, prefix + self.verifier.infix, key=_key_of)) < len(some):
                self.verifier.extend(some[first][0], some[-1][0])
        if self.audited_to:
            _add(self._audited, rows[: bisect_right(rows, self.audited_to, key=_key_of)], sign)

    def audit(self, rows: Sequence[Row]) -> None:
        """Add the next rows after ``audited_to`` to the current audit.

        An empty ``rows`` ends the audit, and raises ``StorageError`` if the audited rows do not match the digests.
        """
        if rows:
            _add(self._audited, rows, 1)
            self.audited_to = rows[-1][0]
            return
        found, self._audited, self.audited_to = self._audited, {}, b""
        _compare_namespaces(self.name, found, self.digests)


def read_rows(cursor: Cursor, start: bytes, end: bytes = AFTER_ALL_KEYS, rows_max: int = STEP_ROWS_MAX) -> list[Row]:
    """Return the first rows with database keys in [``start``, ``end``), up to the row and byte limits of one step."""
    return _step(iter(cursor), end, rows_max) if cursor.set_range(start) else []


def _step(following: Iterator[Row], end: bytes, rows_max: int) -> list[Row]:
    rows = []
    left_bytes = STEP_BYTES_MAX
    for row in islice(following, min(rows_max, STEP_ROWS_MAX)):
        if row[0] >= end:
            break
        rows.append(row)
        left_bytes -= len(row[1])
        if left_bytes <= 0:
            break
    return rows


def check_namespace(cursor: Cursor, name: bytes, prefix: bytes, expected: NamespaceDigests) -> Iterator[bytes]:
    """Read the rows under ``prefix`` in the tree ``name`` in steps, and yield the last database key of each step.

    At the end, raises ``StorageError`` unless the rows match their expected digest.
    """
    found = 0
    following = iter(cursor if cursor.set_range(prefix) else ())
    while rows := _step(following, prefix + AFTER_ALL_KEYS, STEP_ROWS_MAX):
        found += digest_rows(rows)
        yield rows[-1][0]
    _compare_namespaces(name, {prefix: found}, {prefix: expected.get(prefix, 0)})


def compare_digests(found: Digests, expected: Digests) -> None:
    """Raise ``StorageError`` unless the digests computed at startup, ``found``, equal the stored ones."""
    for shard in sorted(found.indexes.keys() | expected.indexes.keys()):
        index, expected_index = found.indexes.get(shard, "none"), expected.indexes.get(shard, "none")
        if index != expected_index:
            raise StorageError(
                f"shard {shard} is at index {index}, its digests hold up to {expected_index}: {CORRUPTION_ADVICE}"
            )
    if list(found.runs.items()) != list(expected.runs.items()):
        raise StorageError(f"a run of flushed keys is damaged or missing: {CORRUPTION_ADVICE}")
    _compare_namespaces(b"keys", found.keys, expected.keys)
    _compare_namespaces(b"expiries", found.expiries, expected.expiries)


def _compare_namespaces(name: bytes, found: NamespaceDigests, expected: NamespaceDigests) -> None:
    for prefix in sorted(found.keys() | expected.keys()):
        digest, expected_digest = found.get(prefix, 0), expected.get(prefix, 0)
        if digest != expected_digest:
            rows, expected_rows = digest // DIGEST_OF_A_ROW, expected_digest // DIGEST_OF_A_ROW
            instead = "not those that were written" if rows == expected_rows else f"should have {expected_rows}"
            raise StorageError(
                f"key namespace {prefix.hex()} has {rows} {name.decode()} and {instead}: {CORRUPTION_ADVICE}"
            )


def _add(digests: NamespaceDigests, rows: Sequence[Row], sign: int) -> None:
    """Add ascending rows to the digests of their namespaces, or subtract them if ``sign`` is -1.

    A namespace that becomes empty is removed from ``digests``.
    """
    for prefix, some in _by_namespace(rows):
        digests[prefix] = digests.get(prefix, 0) + sign * digest_rows(some)
        if not digests[prefix]:
            del digests[prefix]


def _by_namespace(rows: Sequence[Row]) -> Iterator[tuple[bytes, Sequence[Row]]]:
    """Yield each namespace prefix of the ascending ``rows``, with its rows."""
    start = 0
    while start < len(rows):
        prefix = rows[start][0][: SHARD_KEY.size]
        end = bisect_left(rows, prefix + AFTER_ALL_KEYS, start + 1, key=_key_of)
        yield prefix, rows[start:end]
        start = end
