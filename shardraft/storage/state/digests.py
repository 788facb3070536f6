"""Digests of the trees of keys and of expiries: what proves that no row is missing, or older than it was written.

A record's checksum speaks for that record only. A disk that drops a write leaves an earlier page in its place, whose
records are all whole. So each home has a *digest* in each tree: the number of its rows and the sum of their checksums.
A write adds what it brings and takes away what it replaces, in its own transaction, so a wrong row stays noticed even
after it is overwritten. See docs/storage.md, "Digests".
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, repeat
from operator import itemgetter
from typing import Final

from shardraft.errors import StorageError
from shardraft.octets.functions import digest_rows
from shardraft.octets.plain import DIGEST_OF_A_ROW
from shardraft.storage.environment import CHANGED, Cursor, Environment, Transaction
from shardraft.storage.layout import SHARD_KEY, Digests, NamespaceDigests
from shardraft.storage.state.namespaces import BEHIND_ALL
from shardraft.storage.state.runs import Row, put_rows

STEP_ROWS_MAX: Final = 1024
"""Rows that are read at a time, in a few milliseconds; fewer once they have ``STEP_BYTES_MAX`` bytes."""
STEP_BYTES_MAX: Final = 4 << 20
DELETED_BYTES_MAX: Final = 32 << 20
"""What is deleted has to be read for its checksums: so much in one transaction, and the rest in the next."""

_place_of: Final = itemgetter(0)
_checksum_in: Final = itemgetter(slice(4))


class DigestedTree:
    """A database whose rows lie in homes and whose records begin with a checksum. Belongs to the state's thread.

    ``digests`` follow each write at once, so a transaction that fails must be the last.
    """

    def __init__(self, environment: Environment, name: bytes, digests: NamespaceDigests) -> None:
        self._environment = environment
        self.name = name
        self.database = environment.database(name)
        self.digests = digests
        self.audited_to = b""
        """The last place that an audit has read. Writes up to there count for it too, so it never begins anew."""
        self._audited: NamespaceDigests = {}

    def put(self, transaction: Transaction, rows: Sequence[Row]) -> None:
        """Write ascending rows that this transaction has not touched yet; an empty record deletes."""
        entries = transaction.stat(self.database)["entries"]
        put_rows(transaction.cursor(self.database), rows)
        self._count(rows, 1)
        if transaction.stat(self.database)["entries"] < entries + len(rows):
            # Only then was anything replaced, and a reader still finds it.
            with self._environment.reading(self.name) as before:
                places = list(map(_place_of, rows))
                checksums = map(_checksum_in, map(before.cursor().get, places, repeat(b"")))
                self._count(list(zip(places, checksums, strict=True)), -1)

    def fill(self, transaction: Transaction, rows: Sequence[Row]) -> None:
        """Write ascending rows at places that have none."""
        cursor = transaction.cursor(self.database)
        # Where these are the last of all, LMDB leaves no page half empty behind it.
        cursor.putmulti(rows, append=bool(rows) and (not cursor.last() or cursor.key() < rows[0][0]))
        self._count(rows, 1)

    def delete(self, transaction: Transaction, start: bytes, end: bytes, rows_max: int) -> int:
        """Delete the first rows from the place ``start`` up to ``end``, at most so many; how many that were."""
        cursor = transaction.cursor(self.database)
        deleted = deleted_bytes = 0
        while deleted_bytes < DELETED_BYTES_MAX and (rows := read_rows(cursor, start, end, rows_max - deleted)):
            cursor.set_range(start)
            for _, record in rows:
                cursor.delete()
                deleted_bytes += len(record)
            self._count(rows, -1)
            deleted += len(rows)
        return deleted

    def _count(self, rows: Sequence[Row], sign: int) -> None:
        _add(self.digests, rows, sign)
        if self.audited_to:
            _add(self._audited, rows[: bisect_right(rows, self.audited_to, key=_place_of)], sign)

    def audit(self, rows: Sequence[Row]) -> None:
        """Count the rows behind ``audited_to``. None: that was all, and ``StorageError`` tells if it is not."""
        if rows:
            _add(self._audited, rows, 1)
            self.audited_to = rows[-1][0]
            return
        found, self._audited, self.audited_to = self._audited, {}, b""
        _compare_namespaces(self.name, found, self.digests)


def read_rows(cursor: Cursor, start: bytes, end: bytes = BEHIND_ALL, rows_max: int = STEP_ROWS_MAX) -> list[Row]:
    """One step's worth of the rows from the place ``start`` up to ``end``."""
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


def check_namespace(
    cursor: Cursor, name: bytes, prefix: bytes, kept: NamespaceDigests, pause: Callable[[], None]
) -> None:
    """Raise ``StorageError`` unless one home of the tree ``name`` has its digest; ``pause`` is called between steps."""
    found = 0
    following = iter(cursor if cursor.set_range(prefix) else ())
    while rows := _step(following, prefix + BEHIND_ALL, STEP_ROWS_MAX):
        found += digest_rows(rows)
        pause()
    _compare_namespaces(name, {prefix: found}, {prefix: kept.get(prefix, 0)})


def compare_digests(found: Digests, kept: Digests) -> None:
    """Raise ``StorageError`` unless a start found the state that was written last."""
    for shard in sorted(found.indexes.keys() | kept.indexes.keys()):
        index, kept_index = found.indexes.get(shard, "none"), kept.indexes.get(shard, "none")
        if index != kept_index:
            raise StorageError(f"shard {shard} is at index {index}, its digests hold up to {kept_index}: {CHANGED}")
    if list(found.runs.items()) != list(kept.runs.items()):
        raise StorageError(f"a run of flushed keys is damaged or missing: {CHANGED}")
    _compare_namespaces(b"keys", found.keys, kept.keys)
    _compare_namespaces(b"expiries", found.expiries, kept.expiries)


def _compare_namespaces(name: bytes, found: NamespaceDigests, kept: NamespaceDigests) -> None:
    for prefix in sorted(found.keys() | kept.keys()):
        digest, kept_digest = found.get(prefix, 0), kept.get(prefix, 0)
        if digest != kept_digest:
            rows, kept_rows = digest // DIGEST_OF_A_ROW, kept_digest // DIGEST_OF_A_ROW
            instead = "not those that were written" if rows == kept_rows else f"should have {kept_rows}"
            raise StorageError(f"storage prefix {prefix.hex()} has {rows} {name.decode()} and {instead}: {CHANGED}")


def _add(digests: NamespaceDigests, rows: Sequence[Row], sign: int) -> None:
    """Add ascending rows to the digests of their homes, or take them away. An empty home has no digest."""
    start = 0
    while start < len(rows):
        prefix = rows[start][0][: SHARD_KEY.size]
        end = bisect_left(rows, prefix + BEHIND_ALL, start + 1, key=_place_of)
        digests[prefix] = digests.get(prefix, 0) + sign * digest_rows(rows[start:end])
        if not digests[prefix]:
            del digests[prefix]
        start = end
