"""Which keys of a shard answer a scan: those of a range, or those of the same range of user keys in each slot."""

from __future__ import annotations

from typing import Final

from shardraft.kv.machine import Machine
from shardraft.kv.scan import Page
from shardraft.requests import NO_KEYS, ScanRequest
from shardraft.shards.keyspace import SLOT_BYTES, SLOTS_MAX, KeyRange, slot_range

PAGE_SLOTS_MAX: Final = 1024
"""A page that picks keys out of slots ends after so many, and says that there is more."""
_SEEK_BYTES: Final = 16 << 10
"""Looking into a slot, in every run and every part of the buffer, takes about as long as copying so many bytes."""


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
    first = _slot_at(held.start)
    slots = min(PAGE_SLOTS_MAX, (_slot_at(held.end) if held.end else SLOTS_MAX) - first)
    end = held.overlap(slot_range(first, min(first + PAGE_SLOTS_MAX, SLOTS_MAX))).end
    page = machine.scan(held.start, end, entries_max, bytes_max, within)
    next_start = page.next_start
    if next_start is None and end != held.end:
        next_start = machine.scan(end, held.end, 0, bytes_max).next_start  # The last shard's range has no end.
    return Page(page.rows, next_start, page.spent_bytes + _SEEK_BYTES * slots)


def _slot_at(routing_key: bytes) -> int:
    return int.from_bytes(routing_key[:SLOT_BYTES].ljust(SLOT_BYTES, b"\0"), "big")
