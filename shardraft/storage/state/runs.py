"""Runs: flushes that lie beside the keys of the state environment until several are merged into them at once.

A flush of random keys into one large tree dirties about a page of 4 KiB for each of them. So a flush is written as a
*run*, a database of its own that is filled in ascending order, and runs are merged into the keys some at a time, when
one page takes up several records. Newer runs hide older ones, and all runs hide the keys. A deletion in a run is an
empty record, which no key has.

A run consists of *leaves* (``octets.pack_leaves``): as many rows as one page takes, under the key of the last one. So
LMDB is called once for a dozen rows, and the first leaf whose key is not below another key has its row, if any has.

A run is filled in several transactions and known with the last, that of the machine states. Merging changes where
a record lies and never what a read finds: until they are dropped, merged runs say the same as the keys do. So a
merge goes on in transactions of bounded size, between which anybody may read and flush, and one that a
crash cut short begins again from the first key.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

import lmdb

from shardraft.errors import StorageError
from shardraft.kv.records import Record
from shardraft.octets.functions import crc32, merge_leaves, pack_leaves, sort_places
from shardraft.octets.plain import first_row
from shardraft.storage.environment import CHANGED, META, PUT_RECORDS_MAX, Cursor, Database, Environment
from shardraft.storage.layout import EMPTY_SUM, RUNS_KEY, RunSum, encode_runs

BorrowingTransaction: TypeAlias = "lmdb.Transaction[memoryview]"
"""A read transaction whose keys and records are borrowed from it (``buffers``)."""
Row: TypeAlias = tuple[bytes, Record]
Leaf: TypeAlias = tuple[bytes, bytes]
RunNumbers: TypeAlias = tuple[int, ...]
"""The runs there are, the newest first."""

RUNS_MAX: Final = 16
RUN_NAMES: Final = tuple(b"run%d" % number for number in range(RUNS_MAX))
MERGED_RUNS: Final = 8
"""So many runs are merged together: each page of the keys that they change then takes up as many of their records as
there are. Every read of an old key looks into all runs, so they are few."""
CACHED_SECONDS: Final = 60.0
"""For so long after a run was written or read, a check would read the page cache and say nothing of the disk."""
LEAF_BYTES_MAX: Final = 4_080
"""What fits a page beside its header. A row that is larger has a leaf of its own."""
_LEAVES_AT_ONCE: Final = 12
"""Leaves of each run that are merged together, if as many are needed."""
DELETED: Final = b""

_key_of = itemgetter(0)
_record_of = itemgetter(1)

PART_BYTES: Final = 1 << 20
"""Records that are merged at a time, bytes, and one record more."""


def leaves_of(prefix: bytes, changes: Mapping[bytes, Record | None], bytes_max: int) -> Iterator[list[Leaf]]:
    """The rows of changes, their keys behind ``prefix``, as leaves: ascending, in slices of about ``bytes_max``."""
    keys, records = tuple(changes), tuple(changes.values())
    places = sort_places(keys)
    start = 0
    while start < len(keys):
        start, leaves = pack_leaves(prefix, keys, records, places, start, LEAF_BYTES_MAX, bytes_max)
        yield leaves


def leaves_of_rows(prefix: bytes, rows: Iterator[Row], bytes_max: int) -> Iterator[list[Leaf]]:
    """The same of rows that ascend already, which need not be in memory together."""
    changes: dict[bytes, Record | None] = {}
    size = 0
    for key, record in rows:
        changes[key] = record
        size += len(key) + len(record)
        if size >= bytes_max:
            yield from leaves_of(prefix, changes, 2 * size)
            changes, size = {}, 0
    if changes:
        yield from leaves_of(prefix, changes, bytes_max)


def replacing(keys: Iterator[bytes], rows: Iterator[Row]) -> Iterator[Row]:
    """Ascending ``rows``, and a deletion of each of the ascending ``keys`` that is not among them."""
    deletions = ((key, DELETED) for key in keys)
    last = None
    for row in heapq.merge(rows, deletions, key=_key_of):
        if row[0] != last:
            last = row[0]
            yield row


def rows_of_run(run: Cursor, start: bytes) -> Iterator[Row]:
    """The rows of a run from the key ``start`` on, ascending, deletions included."""
    if not run.set_range(start):
        return
    try:
        first = first_row(run.value(), start)  # Most seeks of a skip scan want no more of the leaf than this.
    except ValueError as error:
        raise damaged_leaf(start) from error
    if first is not None:
        yield first
        start = first[0] + b"\0"
    for key, leaf in run:
        for row in _merged(((leaf,),), b"", key, len(leaf), len(leaf)):
            if row[0] >= start:
                yield row


def add_to_sum(found: RunSum, leaves: Iterable[tuple[bytes | memoryview, bytes | memoryview]]) -> RunSum:
    """The sum of a run that goes on with ``leaves``, each behind its key."""
    count, digest = found
    for key, leaf in leaves:
        digest = crc32(leaf, crc32(key, digest))
        count += 1
    return count, digest


def check_run(transaction: lmdb.Transaction[Any], run: Database, expected: RunSum | None) -> RunSum:
    """The sum of a run. Raises ``StorageError`` unless that is the one expected, and searches find all leaves."""
    cursor = transaction.cursor(run)
    found = add_to_sum(EMPTY_SUM, cursor)
    if expected not in (None, found) or not all(map(cursor.set_key, list(cursor.iternext(keys=True, values=False)))):
        raise StorageError(f"a run of flushed keys is damaged ({found[0]} leaves are there): {CHANGED}")
    return found


def newest_rows(sources: Sequence[Iterable[Row]]) -> Iterator[Row]:
    """The rows of ascending sources, ascending; of equal keys the one of the first source, and none that is deleted."""
    last = None
    for key, record in heapq.merge(*sources, key=_key_of):
        if key != last:
            last = key
            if record:
                yield key, record


def next_rows(
    lending: BorrowingTransaction, runs: Sequence[Database], after: bytes, rows_max: int, bytes_max: int
) -> list[Row]:
    """The rows of ``runs`` (the newest first) above ``after``, ascending, deletions included; none: that was all.

    At most ``rows_max`` of them, and none behind the one with which they have ``bytes_max``. What the transaction lends
    is not copied, so a large record costs nothing until it is its turn.
    """
    parts: list[tuple[memoryview, ...]] = []
    ends: list[bytes] = []
    for run in runs:
        cursor = lending.cursor(run)
        leaves = list(islice(cursor, _LEAVES_AT_ONCE)) if cursor.set_range(after + b"\0") else []
        parts.append(tuple([leaf for _, leaf in leaves]))
        if len(leaves) == _LEAVES_AT_ONCE:
            ends.append(bytes(leaves[-1][0]))
    return _merged(tuple(parts), after, min(ends, default=b""), rows_max, bytes_max)


def _merged(
    parts: tuple[tuple[bytes | memoryview, ...], ...], after: bytes, end: bytes, rows_max: int, bytes_max: int
) -> list[Row]:
    try:
        return merge_leaves(parts, after, end, rows_max, bytes_max)
    except ValueError as error:
        raise damaged_leaf(after) from error


def damaged_leaf(key: bytes) -> StorageError:
    """What to raise when bytes in a run, near ``key``, are no leaf."""
    return StorageError(f"a leaf of a run near key {key[:64]!r} is damaged: {CHANGED}")


def put_rows(cursor: Cursor, rows: Sequence[Row]) -> None:
    """Merge ascending rows into the keys."""
    for start in range(0, len(rows), PUT_RECORDS_MAX):
        some = rows[start : start + PUT_RECORDS_MAX]
        _, written = cursor.putmulti(filter(_record_of, some))
        if written < len(some):
            for key, record in some:
                if not record and cursor.set_key(key):
                    cursor.delete()


def take_over_runs(environment: Environment, runs: Sequence[Database], keys: Database) -> None:
    """Takes over runs that an earlier 0.1.0 filled with rows instead of leaves: once, when an environment is opened.

    They are merged into the keys, a transaction at a time. Until the last one says that there are none, they hide
    the keys for whoever reads the list, so a start that a crash cut short begins again. ``runs`` has the newest first.
    Raises ``StorageError``.
    """
    rows: list[Row] = []
    while True:
        with environment.writing() as transaction:
            rows = _next_rows([transaction.cursor(run) for run in runs], rows[-1][0] if rows else b"")
            put_rows(transaction.cursor(keys), rows)
            if not rows:
                for run in runs:
                    transaction.drop(run, delete=False)
                transaction.put(RUNS_KEY, encode_runs(()), db=environment.database(META))
                return


def _next_rows(runs: Sequence[Cursor], after: bytes) -> list[Row]:
    """The next rows above ``after``, ascending, of equal keys that of the newest run."""
    begun = [run for run in runs if run.set_range(after + b"\0")]
    newest: dict[bytes, bytes] = {}
    size = 0
    for key, record in islice(merge(*begun, key=_key_of), PUT_RECORDS_MAX):
        newest.setdefault(key, record)
        size += len(record)
        if size >= PART_BYTES:
            break
    return list(newest.items())
