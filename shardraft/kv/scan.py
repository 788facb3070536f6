"""Ordered reads: what the write buffer and the store hold, merged until a page is full or has cost enough."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Generator, Iterable, Sequence
from operator import itemgetter
from typing import Final, TypeAlias

import attrs

from shardraft.kv.commands import Stored
from shardraft.kv.records import HEADER_BYTES, Record, decode_record, stored_in
from shardraft.shards.keyspace import SLOT_BYTES, SLOTS_MAX, KeyRange

Scan: TypeAlias = Generator[tuple[bytes, Record | None], None, None]
"""Keys in ascending order with their records; none, or an empty one, says that the key is deleted."""

ROW_BYTES: Final = 1024
"""Passing a key takes about as long as copying so many bytes."""

_key_of: Final = itemgetter(0)


@attrs.frozen(slots=True)
class Page:
    """Live keys in ascending order, and what they cost in bytes copied."""

    rows: list[tuple[bytes, Stored]]
    next_start: bytes | None
    """Where the rest of the range begins, in which there may be more; None when nothing is left."""
    spent_bytes: int


def skip_scan(seek: Callable[[bytes], Iterable[tuple[bytes, Record | None]]], start: bytes, within: KeyRange) -> Scan:
    """Of each slot the user keys ``within``. ``seek`` gives the rows from a key on, and is called about once a slot."""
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
        # Always forward, even where keys have no slots.
        start = max(slot.to_bytes(SLOT_BYTES, "big") + low, row[0] + b"\0")


def read_page(changes: Sequence[Scan], stored: Scan, entries_max: int, bytes_max: int) -> Page:
    """The first live keys of the buffer's ``changes``, newer ones first, and of what is ``stored`` below them.

    At most ``entries_max`` rows whose keys and values are at most ``bytes_max`` bytes together; a single larger row
    comes alone. Any number of deleted and overwritten keys may lie between them, so the page also ends when it has
    passed over ``bytes_max`` worth of those.
    """
    rows: list[tuple[bytes, Stored]] = []
    found_bytes = passed_bytes = 0
    changed = heapq.merge(*changes, key=_key_of)
    change, kept = next(changed, None), next(stored, None)
    last: bytes | None = None
    next_start: bytes | None = None
    while True:
        is_change = kept is None or (change is not None and change[0] <= kept[0])
        row = change if is_change else kept
        if row is None:
            break
        key, record = row
        row_bytes = len(key) + len(record) - HEADER_BYTES if record else 0
        is_full = len(rows) >= entries_max or (bool(rows) and found_bytes + row_bytes > bytes_max)
        if key != last and (is_full or passed_bytes > bytes_max):
            next_start = key
            break
        if key == last or not record:
            passed_bytes += ROW_BYTES + row_bytes
        else:
            rows.append((key, stored_in(record) if is_change else decode_record(key, record)))
            found_bytes += row_bytes
        last = key
        if is_change:
            change = next(changed, None)
        else:
            kept = next(stored, None)
    return Page(rows, next_start, ROW_BYTES * len(rows) + found_bytes + passed_bytes)
