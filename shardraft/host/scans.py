"""Which keys of a shard answer a scan: those of a range, or those of the same range of user keys in each slot."""

from __future__ import annotations

from typing import Final

from shardraft.kv.commands import Stored
from shardraft.kv.machine import Machine
from shardraft.kv.scan import ROW_BYTES, Page
from shardraft.requests import NO_KEYS, ScanRequest
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange, prefix_range

SEEK_BYTES: Final = 3 << 10
"""What a page is charged for finding the next key. With the default limits one page passes over 1,024 slots."""


def scan_page(machine: Machine, request: ScanRequest, entries_max: int, bytes_max: int) -> Page | None:
    """The first page of what ``request`` asks for; None when the shard holds nothing of its range."""
    held = machine.key_range.overlap(KeyRange(request.start, request.end))
    if held.is_empty():
        return None
    entries_max = min(request.limit, entries_max)
    if request.within is None:
        page = machine.scan(held.start, held.end, entries_max, bytes_max)
    elif request.within == NO_KEYS:
        page = Page([], None, 0)
    else:
        page = _scan_slots(machine, held, request.within, entries_max, bytes_max)
    if page.next_start is None and held.end != request.end:
        # The shard ends sooner than the client's map says. Told that nothing is left, it would miss the rest.
        return Page(page.rows, held.end, page.spent_bytes)
    return page


def _scan_slots(machine: Machine, held: KeyRange, within: KeyRange, entries_max: int, bytes_max: int) -> Page:
    """A skip scan: each seek finds a wanted key, or one that tells which slot to try next."""
    rows: list[tuple[bytes, Stored]] = []
    start, spent_bytes = held.start, 0
    while len(rows) < entries_max and spent_bytes < bytes_max:
        seek = machine.scan(start, held.end, 0, bytes_max)
        key = seek.next_start
        if key is None or seek.spent_bytes:  # The end, or the write buffer is not in order yet.
            return Page(rows, key, spent_bytes + seek.spent_bytes)
        spent_bytes += SEEK_BYTES
        slot = key[:SLOT_BYTES]
        next_slot = prefix_range(slot).end
        wanted = KeyRange(slot + within.start, slot + within.end if within.end else next_slot).overlap(held)
        if key < wanted.start:
            start = wanted.start
        else:
            if wanted.holds(key):
                page = machine.scan(key, wanted.end, entries_max - len(rows), max(ROW_BYTES, bytes_max - spent_bytes))
                rows += page.rows
                spent_bytes += page.spent_bytes
                if page.next_start is not None:
                    return Page(rows, page.next_start, spent_bytes)
            if not next_slot:
                return Page(rows, None, spent_bytes)
            start = next_slot.ljust(SLOT_BYTES, b"\0") + within.start
        if not held.holds(start):
            return Page(rows, None, spent_bytes)
    return Page(rows, start, spent_bytes)
