"""Range scans: merges the write buffer and the store in key order, until a page is full or its budget is spent."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterable, Sequence
from operator import itemgetter
from typing import Final, TypeAlias

import attrs

from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, Record, stored_in
from shardraft.kv.time_slice import UNLIMITED, TimeSlice
from shardraft.shards.keyspace import SLOT_BYTES, SLOTS_MAX, KeyRange

RowIterator: TypeAlias = Generator[tuple[bytes, Record | None], None, None]
"""Yields (key, record) in key order. A record that is None or empty marks a deleted key."""


SORT_BYTES: Final = 128
"""The cost of sorting one buffered key, as the number of bytes that can be copied in the same time."""
ROW_BYTES: Final = 1024
"""The cost of visiting one row, as the number of bytes that can be copied in the same time."""
KEY_BYTES: Final = 128
"""The cost of visiting one key without its row, in the same unit."""

_key_of: Final = itemgetter(0)
user_key_in: Final = itemgetter(slice(SLOT_BYTES, None))
"""Returns the user key in a routing key with a slot."""


@attrs.frozen(slots=True)
class Page:
    """One page of a scan: live keys in the order of the scan."""

    rows: list[tuple[bytes, Stored]]
    next_start: bytes | None
    """The key at which the scan continues, or None at the end of the range. The rest may have no live keys.

    In a reverse scan, it is the exclusive end of the rest.
    """
    spent_bytes: int
    """The cost of reading the page, including skipped rows, as a number of bytes copied."""
    buffered_deletions: int = 0
    """The number of deletions that were skipped in the write buffer."""


@attrs.frozen(slots=True)
class IndexedKeys:
    """The flushed live keys at one end of a range of user keys, as read from the store's key index."""

    keys: list[bytes]
    """Routing keys, in the requested order of user keys."""
    records: list[Record]
    """The unverified record of each key. Empty if records were not requested."""
    last: bytes | None
    """The user key through which the range was read, or None if all of it was. That key itself may be absent."""
    spent_bytes: int
    decoded: list[Stored] | None = None
    """In a result from ``kv.index_cache``, the verified value of each key. ``records`` is then empty."""


def keys_through(within: KeyRange, last: bytes, reverse: bool) -> KeyRange:
    """Return the part of ``within`` that a scan in this direction has read once it has read the key ``last``."""
    return KeyRange(last, within.end) if reverse else KeyRange(within.start, last + b"\0")


def keys_after(within: KeyRange, last: bytes, reverse: bool) -> KeyRange | None:
    """Return the part of ``within`` that ``keys_through`` leaves, or None if that is empty."""
    if reverse:
        return KeyRange(within.start, last) if last > within.start else None
    rest = KeyRange(last + b"\0", within.end)
    return None if rest.is_empty() else rest


def skip_scan(
    seek: Callable[[bytes], Iterable[tuple[bytes, Record | None]]], start: bytes, within: KeyRange
) -> RowIterator:
    """Scan a hash-partitioned shard from the routing key ``start``, and yield the rows whose user keys are in
    ``within``.

    Rows are sorted by hash slot and then by user key, so each slot has its own sequence of matching rows, and the scan
    skips from one sequence to the next. ``seek(key)`` must return the rows at and after the routing key ``key``. It is
    called about once per slot.

    Before each seek, the scan yields its *position*: a key outside ``within`` whose record is None. So scans that are
    merged advance together, and their reader can stop anywhere. Otherwise a scan that finds nothing would search all
    remaining slots for every page.
    """
    low, high = within.start, within.end
    while True:
        slot = SLOTS_MAX
        for row in seek(start):
            key = row[0][SLOT_BYTES:]
            if key < low or (high and key >= high):
                slot = int.from_bytes(row[0][:SLOT_BYTES], "big") + (key >= low)
                break
            yield row
        if slot == SLOTS_MAX:
            return
        # A client may get the position, so it must not reveal a stored key outside ``within``.
        position = row[0][:SLOT_BYTES] + (high if key >= low else b"")
        if position > start:
            yield position, None
        # Always advance past the current row, even if the keys have no slot prefix.
        start = max(slot.to_bytes(SLOT_BYTES, "big") + low, row[0] + b"\0")


def skip_scan_back(
    seek: Callable[[bytes], Iterable[tuple[bytes, Record | None]]], end: bytes, within: KeyRange
) -> RowIterator:
    """Like ``skip_scan``, but in descending order from before ``end``, which is unbounded if it is empty.

    ``seek(key)`` must return the rows before the routing key ``key``, in descending order.
    """
    low, high = within.start, within.end
    while True:
        slot = -1
        for row in seek(end):
            key = row[0][SLOT_BYTES:]
            if key < low or (high and key >= high):
                slot = int.from_bytes(row[0][:SLOT_BYTES], "big") - (key < low)
                break
            yield row
        if slot < 0:
            return
        yield row[0][:SLOT_BYTES] + (high if key >= low else b""), None
        end = min(slot.to_bytes(SLOT_BYTES, "big") + high if high else row[0][:SLOT_BYTES], row[0])


class ScanTally:
    """Measures the rows that a scan of the store yields. The store's own module is not compiled."""

    def __init__(self) -> None:
        self.last: bytes | None = None
        self.read_bytes = 0
        self.dead_rows = 0
        """The rows that a merge of all runs would remove, including positions that several runs yield."""

    def count(self, rows: Iterable[tuple[bytes, Record | None]]) -> RowIterator:
        for key, record in rows:
            if record is not None:
                self.read_bytes += len(key) + len(record)
            if key == self.last or (record is not None and not record):
                self.dead_rows += 1
            self.last = key
            yield key, record


def read_page(
    changes: Sequence[RowIterator],
    stored: RowIterator,
    entries_max: int,
    bytes_max: int,
    reverse: bool = False,
    time_slice: TimeSlice = UNLIMITED,
    within: KeyRange | None = None,
) -> Page:
    """Merge the buffer's ``changes``, newest layer first, over the ``stored`` rows, and return the first live keys.

    The page has at most ``entries_max`` rows, whose keys and values total at most ``bytes_max`` bytes. A single larger
    row is returned alone. Any number of deleted or overwritten rows may come between live keys, so the page also ends
    once skipping such rows has cost more than ``bytes_max``. Once ``time_slice`` is over, it visits no further key.

    If the rows come from skip scans, ``within`` must be their range. The caller accounts for the cost of their seeks.
    """
    rows: list[tuple[bytes, Stored]] = []
    found_bytes = passed_bytes = buffered_deletions = 0
    changed = heapq.merge(*changes, key=_key_of, reverse=reverse)
    time_slice.count_read()
    change, flushed = next(changed, None), next(stored, None)
    last: bytes | None = None
    next_start: bytes | None = None
    while True:
        if change is None or flushed is None:
            is_change = flushed is None
        else:
            is_change = change[0] >= flushed[0] if reverse else change[0] <= flushed[0]
        row = change if is_change else flushed
        if row is None:
            break
        key, record = row
        row_bytes = len(key) + len(record) - HEADER_BYTES if record else 0
        is_full = len(rows) >= entries_max or (bool(rows) and found_bytes + row_bytes > bytes_max)
        if key != last and (is_full or passed_bytes > bytes_max or (time_slice.is_over and last is not None)):
            next_start = key + b"\0" if reverse else key
            break
        if record is None and within is not None and not within.holds(key[SLOT_BYTES:]):
            if is_change:
                time_slice.count_read()  # Seeks in the buffer need no disk, but there may be thousands.
        elif key == last or not record:
            passed_bytes += ROW_BYTES + row_bytes
            if is_change and not record:
                buffered_deletions += 1
        else:
            rows.append((key, stored_in(record)))
            found_bytes += row_bytes
        last = key
        if is_change:
            change = next(changed, None)
        else:
            time_slice.count_bytes(row_bytes)
            time_slice.count_read()
            flushed = next(stored, None)
    return Page(rows, next_start, ROW_BYTES * len(rows) + found_bytes + passed_bytes, buffered_deletions)
