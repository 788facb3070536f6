"""Selects the rows of one page of a scan: a range of routing keys, or the same range of user keys in each slot."""

from __future__ import annotations

from typing import Final

from shardraft.kv.commands import Stored
from shardraft.kv.scan import Page
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.kv.walk import SEEK_BYTES, KeyWalk, slot_at
from shardraft.requests import NO_KEYS, ScanRequest
from shardraft.shards.keyspace import SLOT_BYTES, SLOTS_MAX, KeyRange, slot_range

PAGE_SLOTS_MAX: Final = 1024
"""A page that selects user keys from each slot covers at most this many slots, and reports where to continue."""
LOWEST_PAGES_MAX: Final = 2
"""A search for the lowest keys ends after the work of this many full pages, and reports where to continue."""


def scan_page(machine: ShardStateMachine, request: ScanRequest, entries_max: int, bytes_max: int) -> Page | None:
    """Return the first page for ``request``, or None if its range does not overlap the shard's."""
    held = machine.key_range.overlap(KeyRange(request.start, request.end))
    if held.is_empty():
        return None
    entries_max = min(request.limit, entries_max)
    if request.within == NO_KEYS:
        page = Page([], None, 0)
    elif (indexed := _page_from_index(machine, request, held, entries_max, bytes_max)) is not None:
        page = indexed
    elif request.lowest and request.goes_on and entries_max == request.limit:
        page = _scan_slots(machine, held, request.within or KeyRange(), entries_max, bytes_max, lowest=True)
    elif request.within is None:
        page = machine.scan(held.start, held.end, entries_max, bytes_max)
    else:
        page = _scan_slots(machine, held, request.within, entries_max, bytes_max, lowest=False)
    next_start = page.next_start
    if next_start is None and held.end != request.end:
        # The shard ends earlier than in the client's map. Report a continuation, or the client would miss keys.
        next_start = held.end
    return Page(page.rows, next_start, page.spent_bytes)


def _page_from_index(
    machine: ShardStateMachine, request: ScanRequest, held: KeyRange, entries_max: int, bytes_max: int
) -> Page | None:
    """Answer the whole request from the key index, without a seek in each slot. Returns None if that is not possible.

    The index has the order of user keys, so it cannot provide a page that ends at a routing key. Only the first page
    of a shard tries it: if that fails, the slots have enough keys to be worth their seeks.
    """
    is_lowest = request.lowest and request.goes_on and entries_max == request.limit
    if (request.within is None and not is_lowest) or held.start != machine.key_range.start:
        return None
    within = request.within or KeyRange()
    reader, time_slice = machine.reader, machine.time_slice
    if within.is_empty() or reader.read_index([machine.shard], [held], within, False, False, 1, 1, time_slice) is None:
        return None
    found = KeyWalk(within, SLOT_BYTES).read([machine], [held], entries_max, bytes_max)
    if found is None or not (found.rest is None or (is_lowest and len(found.keys) == entries_max)):
        return None
    return Page(sorted(zip(found.keys, found.found, strict=True), key=lambda row: row[0]), None, found.spent_bytes)


def _scan_slots(
    machine: ShardStateMachine, held: KeyRange, within: KeyRange, entries_max: int, bytes_max: int, *, lowest: bool
) -> Page:
    first = slot_at(held.start)
    slots = min(PAGE_SLOTS_MAX, (slot_at(held.end) if held.end else SLOTS_MAX) - first)
    end = held.overlap(slot_range(first, min(first + PAGE_SLOTS_MAX, SLOTS_MAX))).end
    if lowest:
        page = _scan_lowest(machine, KeyRange(held.start, end), within, entries_max, bytes_max)
    else:
        page = machine.scan(held.start, end, entries_max, bytes_max, within)
    next_start = page.next_start
    if next_start is None and end != held.end:
        # Continue at the next existing key, if any. The last shard's range is unbounded, so paging to its end would
        # visit all possible slots.
        next_start = machine.scan(end, held.end, 0, bytes_max).next_start
    return Page(page.rows, next_start, page.spent_bytes + SEEK_BYTES * slots)


def _scan_lowest(machine: ShardStateMachine, held: KeyRange, within: KeyRange, count: int, bytes_max: int) -> Page:
    """Return a page with the ``count`` lowest user keys of the slots scanned, from the start of ``held`` to the page's
    ``next_start``.

    Once there are enough candidates, only keys below the highest of them are read, so most slots cost a single seek.
    """
    rows: list[tuple[bytes, Stored]] = []
    start: bytes | None = held.start
    spent_bytes = found_bytes = 0
    while start is not None and found_bytes < bytes_max and spent_bytes < LOWEST_PAGES_MAX * bytes_max:
        page = machine.scan(start, held.end, count, bytes_max - found_bytes, within)
        start = page.next_start
        spent_bytes += page.spent_bytes + SEEK_BYTES
        if not page.rows:
            break
        rows = sorted(rows + page.rows, key=lambda row: row[0][SLOT_BYTES:])[:count]
        found_bytes = sum([len(key) + len(stored.value) for key, stored in rows])
        if len(rows) == count:
            within = within.overlap(KeyRange(b"", rows[-1][0][SLOT_BYTES:]))
        if machine.time_slice.is_over:
            break
    return Page(sorted(rows, key=lambda row: row[0]), start, spent_bytes)
