"""Scans: which ranges of routing keys to request, page by page, and in which order to return the rows.

The consumer drives a scan. ``step`` returns the next call to wait for, or None once ``take`` has entries or the scan is
``finished``. A bounded number of pages is read ahead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from typing import Final, Protocol, TypeAlias

import attrs

from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange, Partitioning, prefix_range, slot_of
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, Revision
from shardraft_router.core.calls import Call, PageCall, ReadGroup
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.limits import Given, RouterLimits
from shardraft_router.core.watches.positions import seal, unseal

Entry: TypeAlias = tuple[bytes, bytes]
"""A user key and its value."""
Row: TypeAlias = tuple[bytes, bytes, Revision, int]
"""A key, its value, its revision, and its remaining TTL in milliseconds (0 if it does not expire)."""

_CHUNK_KEYS: Final = 256
"""The number of values that ``MergedScan`` reads in one call."""
_CHUNKS_AHEAD: Final = 2
_RANGES_AHEAD: Final = 4
"""The number of shards that an unordered scan of all keys reads concurrently.

It is lower than ``_PREFIXES_AHEAD``, because such a scan gets a full page from each shard.
"""
_PREFIXES_AHEAD: Final = 16
"""The number of shards that an unordered scan reads concurrently if it wants only a range of keys from each slot."""
SORTED_PAGES_MAX: Final = 8
"""The most full pages that an ordered scan sorts in memory. A larger scan merges slots instead."""
SORTED_BYTES_MAX: Final = 8 << 20
"""The most bytes of values that an ordered scan sorts in memory. A larger scan merges slots instead."""
PAGE_BYTES_MAX: Final = 4 << 20
"""A ``ScanPage`` ends early once its values reach this total size."""
_CURSOR: Final = b"s"


@attrs.frozen(slots=True)
class Item:
    """A key with its value, its revision, and its age as in ``Reading``."""

    key: bytes
    value: bytes
    revision: int
    age_seconds: float | None


@attrs.frozen(slots=True)
class ScanItem:
    """A key of a scan with its value, revision and remaining TTL, which is None if it does not expire."""

    key: bytes
    value: bytes
    revision: int
    ttl_seconds: float | None


@attrs.frozen(slots=True)
class ScanPage:
    """Items in key order. Pass ``cursor`` to any router to get the next page; it is None on the last page."""

    items: tuple[ScanItem, ...]
    cursor: str | None
    age_seconds: float | None


def item_of(row: Row) -> ScanItem:
    key, value, revision, ttl_ms = row
    return ScanItem(key, value, revision, ttl_ms / 1000 if ttl_ms else None)


def cursor_after(key: bytes) -> str:
    return seal(_CURSOR, key)


def start_of(cursor: Given, wanted: KeyRange) -> bytes:
    """Return the key at which a scan of ``wanted`` resumes after ``cursor``.

    Raises TypeError or ``InvalidArgument`` if the cursor is invalid, or is from a scan of other keys.
    """
    if not isinstance(cursor, str | bytes):
        raise TypeError(f"a cursor must be the str from ScanPage.cursor, not {type(cursor).__name__}")
    key = unseal(_CURSOR, cursor, "the cursor of a scan")
    if not wanted.holds(key):
        raise InvalidArgument("the cursor is from a scan of other keys")
    return key + b"\0"


class PageReader(Protocol):
    """The part of ``RouterCore`` that scans use."""

    limits: RouterLimits

    @property
    def shard_map(self) -> ShardMap | None: ...

    def await_map(self, deadline_us: int) -> Call: ...

    def submit_page(self, call: PageCall) -> None: ...

    def read_many(self, keys: Sequence[bytes], consistency: Freshness, deadline_us: int) -> ReadGroup: ...

    def cancel(self, call: Call) -> object: ...


class Scan:
    """The base class of a scan in progress."""

    def __init__(self, core: PageReader, consistency: Freshness, limit: int | None) -> None:
        self.finished = False
        self.as_of_us = NEVER_US
        """The earliest ``as_of_us`` of any reply so far.

        Empty pages count too, because they show that keys are absent.
        """
        self._core = core
        self._consistency = consistency
        self._remaining = limit
        """How many more rows the limit allows; None without a limit."""
        self._ready: list[Row] = []
        self._deadline_us = 0
        self._read_ahead_deadline_us = 0
        """The deadline that was in use when the consumer last took rows.

        A call whose deadline is no later was started before then, as a read-ahead. If it fails, it is retried; see
        ``_needs_retry``.
        """

    def step(self, deadline_us: int) -> Call | None:
        """Advance the scan, and return the call to wait for, or None if rows are ready or the scan is finished.

        ``deadline_us`` applies to the pages that this step requests. Raises the error of a failed page.
        """
        raise NotImplementedError

    def take_rows(self) -> list[Row]:
        """Remove and return the rows that are ready."""
        self._read_ahead_deadline_us = self._deadline_us
        ready, self._ready = self._ready, []
        return ready

    def take(self) -> list[Entry]:
        """Remove the rows that are ready, and return their keys and values."""
        return [(row[0], row[1]) for row in self.take_rows()]

    def close(self) -> None:
        """Finish the scan, and cancel its calls in flight."""
        raise NotImplementedError

    def _needs_retry(self, call: Call) -> bool:
        """Returns whether ``call`` is a failed read-ahead, which must be retried with a new deadline.

        A slow consumer may have used up the call's time, so the failure is not reported.
        """
        return call.error is not None and call.deadline_us <= self._read_ahead_deadline_us < self._deadline_us

    def _check(self, call: PageCall | ReadGroup) -> None:
        if call.error is not None:
            self.close()
            raise call.error
        self.as_of_us = min(self.as_of_us, call.as_of_us)


def _rows_of(page: PageCall, slot_bytes: int) -> list[Row]:
    keys = [key[slot_bytes:] for key in page.found_keys]
    return list(zip(keys, page.found_values, page.found_revisions, page.found_ttls_ms or [0] * len(keys), strict=True))


class PagedScan(Scan):
    """Reads the user keys ``wanted`` in the order of their routing keys, a few shards at a time."""

    def __init__(
        self,
        core: PageReader,
        shard_map: ShardMap,
        wanted: KeyRange,
        consistency: Freshness,
        limit: int | None,
        keys_only: bool = False,
    ) -> None:
        super().__init__(core, consistency, limit)
        self.finished = wanted.is_empty() or limit == 0
        self._slots = shard_map.slots
        self._slot_bytes = shard_map.partitioning.slot_bytes
        self._keys_only = keys_only
        self.lowest = 0
        """If not 0, only this many smallest user keys are needed, so hosts may omit the other keys from each page."""
        self.candidates: KeyRange | None = None
        """The range of user keys that can still be among the ``lowest`` smallest; None until that many were read."""
        self._pages: deque[PageCall] = deque()
        span, within = span_of(shard_map, wanted)
        self.is_ordered = not self._slot_bytes or span != KeyRange()
        ranges = [span] if self.is_ordered else [shard.key_range for shard in shard_map.shards]
        self._ranges: deque[tuple[KeyRange, KeyRange | None]] = deque([(each, within) for each in ranges])
        self._ahead = _RANGES_AHEAD if within is None else _PREFIXES_AHEAD

    def step(self, deadline_us: int) -> Call | None:
        self._deadline_us = deadline_us
        while not self._ready and not self.finished:
            while self._ranges and len(self._pages) < min(self._ahead, self._core.limits.pages_in_flight_max):
                key_range, within = self._ranges.popleft()
                self._pages.append(self._page(key_range.start, key_range.end, within, deadline_us))
            if not self._pages:
                self.finished = True
            elif not self._pages[0].done:
                return self._pages[0]
            else:
                self._absorb(self._pages.popleft(), deadline_us)
        return None

    def _absorb(self, page: PageCall, deadline_us: int) -> None:
        if self._needs_retry(page):
            self._pages.appendleft(self._page(page.start, page.end, page.within, deadline_us))
            return
        self._check(page)
        if page.within is not None and page.revision is None:
            self._scan_each_slot(KeyRange(page.start, page.end), page.within)
            return
        self._ready = _rows_of(page, self._slot_bytes)
        if self._remaining is not None:
            del self._ready[self._remaining :]
            self._remaining -= len(self._ready)
            if self._remaining == 0:
                self.close()
                return
        if page.next_start is not None:
            self._pages.appendleft(self._page(page.next_start, page.end, page.within, deadline_us))

    def _scan_each_slot(self, asked: KeyRange, within: KeyRange) -> None:
        """Scan the routing keys ``asked`` slot by slot, for the user keys in ``within``.

        This is the fallback for a host of an older version, which ignores a request's ``within`` filter.
        """
        self.lowest = 0
        parts = [in_slot(slot, within).overlap(asked) for slot in range(self._slots)]
        self._ranges.extendleft([(part, None) for part in reversed(parts) if not part.is_empty()])
        self._ahead = self._core.limits.pages_in_flight_max

    def _page(self, start: bytes, end: bytes, within: KeyRange | None, deadline_us: int) -> PageCall:
        limits = self._core.limits
        limit = limits.page_entries_max if self._remaining is None else min(limits.page_entries_max, self._remaining)
        page = PageCall(start, end, self.lowest or limit, self._keys_only, self._consistency, deadline_us)
        page.within = (self.candidates or within) if self.lowest else within
        page.lowest = self.lowest > 0
        self._core.submit_page(page)
        return page

    def close(self) -> None:
        self.finished = True
        for page in self._pages:
            self._core.cancel(page)
        self._pages.clear()


class SortedScan(Scan):
    """An ordered scan of keys in many slots.

    Most prefixes are small, so it first tries to read all keys and sort them in memory. If there are too many, it
    starts again with a ``MergedScan``. With a limit of at most one page, each shard sends only its lowest keys, so the
    size of the prefix does not matter.
    """

    def __init__(
        self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, consistency: Freshness, limit: int | None
    ) -> None:
        super().__init__(core, consistency, limit)
        self._slots = shard_map.slots
        self._wanted = wanted
        self._paged = PagedScan(core, shard_map, wanted, consistency, None)
        if limit is not None and limit <= core.limits.page_entries_max:
            self._paged.lowest = limit
        self._source: Scan = self._paged
        self._unsorted: list[Row] = []
        self._unsorted_bytes = 0

    def step(self, deadline_us: int) -> Call | None:
        while not self._ready and not self.finished:
            try:
                call = self._source.step(deadline_us)
            except ShardraftError:
                self.close()
                raise
            if call is not None:
                return call
            self.as_of_us = self._source.as_of_us
            if isinstance(self._source, MergedScan):
                self._ready = self._source.take_rows()
            else:
                self._gather(self._source.take_rows())
            self.finished = self._source.finished
        return None

    def _gather(self, rows: list[Row]) -> None:
        self._unsorted += rows
        self._unsorted_bytes += sum([len(row[1]) for row in rows])
        if 0 < self._paged.lowest <= len(self._unsorted):
            self._unsorted = sorted(self._unsorted)[: self._paged.lowest]
            self._unsorted_bytes = sum([len(row[1]) for row in self._unsorted])
            self._paged.candidates = KeyRange(self._wanted.start, self._unsorted[-1][0] + b"\0")
        rows_max = SORTED_PAGES_MAX * self._core.limits.page_entries_max
        if self._source.finished:
            self._ready, self._unsorted = sorted(self._unsorted)[: self._remaining], []
        elif len(self._unsorted) > rows_max or self._unsorted_bytes > SORTED_BYTES_MAX:
            self._source.close()
            slots = [in_slot(slot, self._wanted) for slot in range(self._slots)]
            self._source, self._unsorted = MergedScan(self._core, slots, self._consistency, self._remaining), []

    def close(self) -> None:
        self.finished = True
        self._source.close()


class SlotStream:
    """The keys of one slot in order, a page at a time. ``next_start`` is None when no page follows."""

    __slots__ = ("end", "keys", "next_start", "page_keys")

    def __init__(self, key_range: KeyRange) -> None:
        self.keys: deque[Row] = deque()
        self.next_start: bytes | None = key_range.start
        self.end = key_range.end
        self.page_keys = 0


class MergedScan(Scan):
    """Returns the keys of many slots in user key order, by merging one stream per slot.

    Only keys are merged, and their values are read afterwards. So it holds at most one page of keys per slot, and the
    values of a few chunks. A key that is deleted before its value is read is omitted.
    """

    def __init__(self, core: PageReader, ranges: Iterable[KeyRange], consistency: Freshness, limit: int | None) -> None:
        super().__init__(core, consistency, limit)
        self._streams = [SlotStream(key_range) for key_range in ranges]
        self._first_keys = core.limits.page_keys_max if limit is None else 4 + 2 * limit // len(self._streams)
        """The number of keys to request in each slot's first page.

        It is small for a scan with a limit, because each slot probably contributes an equal share of the result.
        """
        self._page_keys = min(core.limits.page_keys_max, limit or core.limits.page_keys_max)
        self._needing_page: deque[int] = deque(range(len(self._streams)))
        """The streams that should request their next page as soon as the in-flight limit allows."""
        self._in_flight: dict[int, PageCall] = {}
        self._stalled: dict[int, None] = dict.fromkeys(self._needing_page)
        """The streams whose next key is unknown. The merge cannot advance until this is empty."""
        self._heap: list[tuple[bytes, int, Row]] = []
        self._chunks: deque[tuple[list[Row], ReadGroup]] = deque()
        self._rereads: dict[bytes, PageCall] = {}

    def step(self, deadline_us: int) -> Call | None:
        self._deadline_us = deadline_us
        while not self._ready and not self.finished:
            self._absorb_pages()
            self._read_chunks(deadline_us)
            self._request_pages(deadline_us)
            if self._chunks:
                call = self._pending_chunk_call(deadline_us)
                if call is not None:
                    return call
                self._absorb_chunk()
            elif self._stalled and not self._is_limit_reached():
                # Pages are requested in order, so the oldest one in flight should arrive next.
                return next(iter(self._in_flight.values()))
            else:
                self.close()
        return None

    def _is_limit_reached(self) -> bool:
        return self._remaining is not None and self._remaining <= 0

    def _request_pages(self, deadline_us: int) -> None:
        pages_max = self._core.limits.pages_in_flight_max
        while self._needing_page and len(self._in_flight) < pages_max and not self._is_limit_reached():
            number = self._needing_page.popleft()
            stream = self._streams[number]
            assert stream.next_start is not None, "a finished stream must not need another page"
            stream.page_keys = self._page_keys if stream.page_keys else min(self._page_keys, self._first_keys)
            page = PageCall(stream.next_start, stream.end, stream.page_keys, True, self._consistency, deadline_us)
            stream.next_start = None
            self._in_flight[number] = page
            self._core.submit_page(page)

    def _absorb_pages(self) -> None:
        for number in [number for number, page in self._in_flight.items() if page.done]:
            page = self._in_flight.pop(number)
            stream = self._streams[number]
            if self._needs_retry(page):
                stream.next_start = page.start
                self._needing_page.append(number)
                continue
            self._check(page)
            stream.keys.extend(_rows_of(page, 0))
            stream.next_start = page.next_start
            if number in self._stalled:
                del self._stalled[number]
                self._push_next(number)

    def _push_next(self, number: int) -> None:
        """Push the next key of stream ``number`` onto the merge heap, and schedule its next page before it runs out."""
        stream = self._streams[number]
        if stream.keys:
            row = stream.keys.popleft()
            heappush(self._heap, (row[0][SLOT_BYTES:], number, row))
        elif stream.next_start is not None or number in self._in_flight:
            self._stalled[number] = None
        if (
            stream.next_start is not None
            and len(stream.keys) <= stream.page_keys // 4
            and number not in self._needing_page
        ):
            self._needing_page.append(number)

    def _read_chunks(self, deadline_us: int) -> None:
        while len(self._chunks) < _CHUNKS_AHEAD:
            size = _CHUNK_KEYS if self._remaining is None else min(_CHUNK_KEYS, self._remaining)
            keys: list[bytes] = []
            rows: list[Row] = []
            while self._heap and not self._stalled and len(keys) < size:
                key, number, row = heappop(self._heap)
                rows.append(row)
                keys.append(key)
                self._push_next(number)
            if not keys:
                return
            if self._remaining is not None:
                self._remaining -= len(keys)
            self._chunks.append((rows, self._core.read_many(keys, self._consistency, deadline_us)))

    def _pending_chunk_call(self, deadline_us: int) -> Call | None:
        """Return the next call that the oldest chunk still waits for, or None if the chunk is complete.

        Only pages report TTLs, so a key that was written after it was listed is read again as a page of one key.
        """
        rows, group = self._chunks[0]
        if self._needs_retry(group):
            group = self._core.read_many(group.keys, self._consistency, deadline_us)
            self._chunks[0] = (rows, group)
        if not group.done:
            return group
        self._check(group)
        for (key, _, listed, _), revision in zip(rows, group.revisions(), strict=True):
            if revision not in (0, listed) and key not in self._rereads:
                self._rereads[key] = PageCall(key, key + b"\0", 1, False, self._consistency, deadline_us)
                self._core.submit_page(self._rereads[key])
        return next((page for page in self._rereads.values() if not page.done), None)

    def _absorb_chunk(self) -> None:
        for page in self._rereads.values():
            self._check(page)
        rows, group = self._chunks.popleft()
        found = group.found()
        for (routing_key, _, revision, ttl_ms), key in zip(rows, group.keys, strict=True):
            if routing_key in self._rereads:
                self._ready += _rows_of(self._rereads.pop(routing_key), SLOT_BYTES)
            elif key in found:
                self._ready.append((key, found[key], revision, ttl_ms))
        if self._remaining is not None:
            self._remaining += len(rows) - len(self._ready)

    def close(self) -> None:
        self.finished = True
        for page in [*self._in_flight.values(), *self._rereads.values()]:
            self._core.cancel(page)
        for _, group in self._chunks:
            self._core.cancel(group)
        self._in_flight.clear()
        self._chunks.clear()
        self._stalled.clear()


def plan_scan(
    core: PageReader,
    shard_map: ShardMap,
    wanted: KeyRange,
    ordered: bool,
    limit: int | None,
    consistency: Freshness,
) -> Scan:
    """Return the scan to use for the user keys in ``wanted``."""
    paged = PagedScan(core, shard_map, wanted, consistency, limit)
    if paged.is_ordered or paged.finished or not ordered:
        return paged
    return SortedScan(core, shard_map, wanted, consistency, limit)


def span_of(shard_map: ShardMap, wanted: KeyRange) -> tuple[KeyRange, KeyRange | None]:
    """Return the range of routing keys that contains the ``wanted`` user keys, and a filter for ``PageCall.within``.

    The filter is the range of user keys to return from each slot. It is None if the range of routing keys contains only
    wanted keys.
    """
    if shard_map.partitioning is Partitioning.RANGE or wanted == KeyRange():
        return wanted, None
    if _is_in_one_slot(wanted):
        return in_slot(slot_of(wanted.start, shard_map.slots), wanted), None
    return KeyRange(), wanted


def wanted_range(prefix: bytes, start: bytes | None, end: bytes | None) -> KeyRange:
    """Return the range of user keys that begin with ``prefix`` and are in [``start``, ``end``)."""
    return prefix_range(prefix).overlap(KeyRange(start or b"", end or b""))


def _is_in_one_slot(wanted: KeyRange) -> bool:
    """Returns whether ``wanted`` is a single key, or all its keys share a prefix that includes a complete ``{tag}``."""
    first = wanted.start
    opening = first.find(b"{")
    closing = first.find(b"}", opening + 1)
    if opening >= 0 and closing > opening + 1:
        return wanted.overlap(prefix_range(first[: closing + 1])) == wanted
    return wanted.end == first + b"\0"


def in_slot(slot: int, wanted: KeyRange) -> KeyRange:
    """Return the range of routing keys that the ``wanted`` user keys have in ``slot``."""
    head = slot.to_bytes(SLOT_BYTES, "big")
    if wanted.end:
        return KeyRange(head + wanted.start, head + wanted.end)
    following = slot + 1
    return KeyRange(head + wanted.start, following.to_bytes(SLOT_BYTES, "big") if following < 1 << 16 else b"")
