"""Scans: which ranges of routing keys to request, page by page, and in which order to return the rows.

The consumer drives a scan. ``step`` returns the next call to wait for, or None once ``take`` has entries or the scan is
``finished``. A bounded number of pages is read ahead.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from operator import itemgetter
from typing import Final, Protocol, TypeAlias

import attrs

from shardraft.errors import InvalidArgument, ShardraftError, Unimplemented
from shardraft.requests import OrderedScanReply
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange, Partitioning, prefix_range, slot_of
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US, Revision
from shardraft_router.core.calls import Call, PageCall
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.limits import Given, RouterLimits
from shardraft_router.core.ordered_pages import OrderedPage
from shardraft_router.core.watches.positions import seal, unseal

Entry: TypeAlias = tuple[bytes, bytes]
"""A user key and its value."""
Row: TypeAlias = tuple[bytes, bytes, Revision, int]
"""A key, its value, its revision, and its remaining TTL in milliseconds (0 if it does not expire)."""

_RANGES_AHEAD: Final = 4
"""The number of shards that an unordered scan of all keys reads concurrently.

It is lower than ``_PREFIXES_AHEAD``, because such a scan gets a full page from each shard.
"""
_PREFIXES_AHEAD: Final = 16
"""The number of shards that an unordered scan reads concurrently if it wants only a range of keys from each slot."""
SORTED_PAGES_MAX: Final = 32
"""The most full pages that ``SortedScan`` sorts in memory. A larger scan takes several passes."""
SORTED_BYTES_MAX: Final = 8 << 20
"""The most bytes of values that ``SortedScan`` sorts in memory. A larger scan takes several passes."""
PAGE_BYTES_MAX: Final = 4 << 20
"""A ``ScanPage`` ends early once its values reach this total size."""
_CURSOR: Final = b"s"
_REVERSE_CURSOR: Final = b"d"
_key_of: Final = itemgetter(0)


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


def cursor_after(key: bytes, reverse: bool) -> str:
    return seal(_REVERSE_CURSOR if reverse else _CURSOR, key)


def after_key(wanted: KeyRange, key: bytes, reverse: bool) -> KeyRange:
    """Return the part of ``wanted`` that a scan reads after it has returned ``key``."""
    return KeyRange(wanted.start, key) if reverse else KeyRange(key + b"\0", wanted.end)


def after_cursor(cursor: Given, wanted: KeyRange, reverse: bool) -> KeyRange:
    """Return the part of ``wanted`` that a scan reads after ``cursor``.

    Raises TypeError or ``InvalidArgument`` if the cursor is invalid, or is from a scan of other keys or in the other
    direction.
    """
    if not isinstance(cursor, str | bytes):
        raise TypeError(f"a cursor must be the str from ScanPage.cursor, not {type(cursor).__name__}")
    if reverse:
        key = unseal(_REVERSE_CURSOR, cursor, "the cursor of a reverse scan")
    else:
        key = unseal(_CURSOR, cursor, "the cursor of a scan in ascending order")
    if not key or not wanted.holds(key):
        raise InvalidArgument("the cursor is from a scan of other keys")
    return after_key(wanted, key, reverse)


class PageReader(Protocol):
    """The part of ``RouterCore`` that scans use."""

    limits: RouterLimits

    @property
    def shard_map(self) -> ShardMap | None: ...

    def await_map(self, deadline_us: int) -> Call: ...

    def submit_page(self, call: PageCall) -> None: ...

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

    def _check(self, call: PageCall | OrderedPage) -> None:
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
        """If set, only the user keys in this range are still needed, so hosts may omit the other keys."""
        self._can_filter = True
        """Whether the hosts apply ``PageCall.within``."""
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
        self.lowest, self._can_filter = 0, False
        parts = [in_slot(slot, within).overlap(asked) for slot in range(self._slots)]
        self._ranges.extendleft([(part, None) for part in reversed(parts) if not part.is_empty()])
        self._ahead = self._core.limits.pages_in_flight_max

    def _page(self, start: bytes, end: bytes, within: KeyRange | None, deadline_us: int) -> PageCall:
        limits = self._core.limits
        limit = limits.page_entries_max if self._remaining is None else min(limits.page_entries_max, self._remaining)
        page = PageCall(start, end, self.lowest or limit, self._keys_only, self._consistency, deadline_us)
        page.within = (self.candidates or within) if self._can_filter else within
        page.lowest = self.lowest > 0
        self._core.submit_page(page)
        return page

    def close(self) -> None:
        self.finished = True
        for page in self._pages:
            self._core.cancel(page)
        self._pages.clear()


class SortedScan(Scan):
    """An ordered scan of keys in many slots, for hosts that cannot answer an ``OrderedPage``.

    It reads the keys in passes. Each pass visits all slots, and keeps the first keys that fit in memory. Once those are
    enough, it requests only keys that could displace them, so a pass does not read the whole range.
    """

    def __init__(
        self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, consistency: Freshness, limit: int | None,
        reverse: bool, keys_only: bool,
    ) -> None:  # fmt: skip
        super().__init__(core, consistency, limit)
        self._shard_map = shard_map
        self._reverse = reverse
        self._keys_only = keys_only
        self._kept: list[Row] = []
        self._unread = wanted
        self._pass = self._begin_pass()

    def _begin_pass(self) -> PagedScan:
        paged = PagedScan(self._core, self._shard_map, self._unread, self._consistency, None, self._keys_only)
        if not self._reverse and self._remaining is not None and self._remaining <= self._core.limits.page_entries_max:
            paged.lowest = self._remaining
        return paged

    def step(self, deadline_us: int) -> Call | None:
        while not self._ready and not self.finished:
            try:
                call = self._pass.step(deadline_us)
            except ShardraftError:
                self.close()
                raise
            if call is not None:
                return call
            self.as_of_us = min(self.as_of_us, self._pass.as_of_us)
            self._keep_first(self._pass.take_rows())
            if self._pass.finished:
                self._end_pass()
        return None

    def _keep_first(self, rows: list[Row]) -> None:
        candidates = self._pass.candidates or self._unread
        self._kept += [row for row in rows if candidates.holds(row[0])]
        self._kept.sort(key=_key_of, reverse=self._reverse)
        rows_max = SORTED_PAGES_MAX * self._core.limits.page_entries_max
        rows_max = min(rows_max, self._remaining or rows_max)
        size_bytes = 0
        for count, row in enumerate(self._kept, 1):
            size_bytes += len(row[1])
            if count == rows_max or size_bytes >= SORTED_BYTES_MAX:
                del self._kept[count:]
                bound = KeyRange(row[0], b"") if self._reverse else KeyRange(b"", row[0] + b"\0")
                self._pass.candidates = self._unread.overlap(bound)
                return

    def _end_pass(self) -> None:
        self._ready, self._kept = self._kept, []
        if self._remaining is not None:
            self._remaining -= len(self._ready)
        if self._pass.candidates is None or self._remaining == 0:
            self.finished = True
        else:
            self._unread = after_key(self._unread, self._ready[-1][0], self._reverse)
            self._pass = self._begin_pass()

    def close(self) -> None:
        self.finished = True
        self._pass.close()


class HostStream:
    """The rows of some ranges of routing keys that one host answered together, a page at a time."""

    __slots__ = ("is_first", "middle", "page", "spans", "unread")

    def __init__(self, spans: list[KeyRange], unread: KeyRange, middle: bytes = b"") -> None:
        self.spans = spans
        self.unread = unread
        """The user keys that no page has covered yet. It is never empty."""
        self.middle = middle
        """The key in the middle of the last page, or empty. Once it has been merged, the next page is requested."""
        self.page: OrderedPage | None = None
        self.is_first = False
        """Whether the stream covers all slots, and has not been divided among hosts yet."""


class MergedScan(Scan):
    """Returns the user keys ``wanted`` in order, by merging one stream per host.

    A row is ready once every stream has covered its key. Streams continue from a user key, so they are not affected by
    splits and leader changes, which only divide a stream. At most one and a half pages per stream are in memory.
    """

    def __init__(
        self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, consistency: Freshness, limit: int | None,
        ordered: bool, reverse: bool, keys_only: bool,
    ) -> None:  # fmt: skip
        super().__init__(core, consistency, limit)
        self._shard_map = shard_map
        self._ordered = ordered
        self._reverse = reverse
        self._keys_only = keys_only
        self._unmerged = wanted
        """The user keys that some stream has not covered yet."""
        self._waiting: list[Row] = []
        """The rows in ``_unmerged`` that have arrived, in ascending order."""
        self._fallback: Scan | None = None
        span = span_of(shard_map, wanted)[0]
        self._is_one_span = shard_map.partitioning is Partitioning.RANGE or span != KeyRange()
        self._streams: list[HostStream] = []
        if shard_map.partitioning is Partitioning.RANGE:
            for shard in shard_map.shards_over(span):
                self._streams.append(HostStream([span.overlap(shard.key_range)], span.overlap(shard.key_range)))
        else:
            self._streams.append(HostStream([span], wanted))
            self._streams[0].is_first = not self._is_one_span

    def step(self, deadline_us: int) -> Call | None:
        self._deadline_us = deadline_us
        while not self._ready and not self.finished:
            if self._fallback is not None:
                return self._step_fallback(self._fallback, deadline_us)
            if not self._absorb_pages():
                self._fall_back()
                continue
            self._merge()
            if not self._streams or self._remaining == 0:
                self.close()
                break
            awaited = self._request_pages(deadline_us)
            if not self._ready:
                return awaited
        return None

    def _absorb_pages(self) -> bool:
        """Replace each stream whose page has arrived with a stream per reply. Returns False if a host cannot answer."""
        streams: list[HostStream] = []
        for stream in self._streams:
            page = stream.page
            if page is None or not page.done:
                streams.append(stream)
            elif isinstance(page.error, Unimplemented):
                return False
            elif self._needs_retry(page):
                stream.page = None
                streams.append(stream)
            else:
                self._check(page)
                for answer in page.replies:
                    reply = answer.reply
                    self._waiting += _rows_in(reply)
                    if reply.boundary:
                        middle = reply.keys[len(reply.keys) // 2] if reply.keys else b""
                        streams.append(HostStream(answer.spans, _unread_after(page, reply), middle))
        self._streams = streams
        return True

    def _merge(self) -> None:
        """Move the rows whose keys all streams have covered to ``_ready``."""
        waiting = self._waiting
        waiting.sort(key=_key_of)
        if not self._streams:
            self._ready, self._waiting = waiting, []
        elif self._reverse:
            ends = [stream.unread.end for stream in self._streams]
            end = max(ends) if all(ends) else b""
            cut = bisect_left(waiting, end, key=_key_of) if end else len(waiting)
            self._ready, self._waiting = waiting[cut:], waiting[:cut]
            self._unmerged = KeyRange(self._unmerged.start, end)
        else:
            start = min([stream.unread.start for stream in self._streams])
            cut = bisect_left(waiting, start, key=_key_of)
            self._ready, self._waiting = waiting[:cut], waiting[cut:]
            self._unmerged = KeyRange(start, self._unmerged.end)
        if self._reverse:
            self._ready.reverse()
        if self._remaining is not None:
            del self._ready[self._remaining :]
            self._remaining -= len(self._ready)

    def _request_pages(self, deadline_us: int) -> OrderedPage:
        """Request a page for each stream that is running out, and return a page without which no row can be merged."""
        unmerged = self._unmerged
        awaited: OrderedPage | None = None
        for stream in self._streams:
            is_awaited = stream.unread.end == unmerged.end if self._reverse else stream.unread.start == unmerged.start
            if stream.page is None and (is_awaited or (stream.middle and not unmerged.holds(stream.middle))):
                stream.page = self._page(stream, deadline_us)
            if is_awaited:
                awaited = stream.page
        assert awaited is not None, "some stream must be at the merge's position"
        return awaited

    def _page(self, stream: HostStream, deadline_us: int) -> OrderedPage:
        entries_max = self._core.limits.page_entries_max
        limit = min(entries_max, self._remaining or entries_max)
        page = OrderedPage(stream.unread, stream.spans, limit, self._consistency, deadline_us)
        page.reverse, page.keys_only = self._reverse, self._keys_only
        if stream.is_first and self._remaining is not None:
            page.rows_wanted, page.slots = self._remaining, self._shard_map.slots
        _submit(self._core, page)
        return page

    def _fall_back(self) -> None:
        """Read the rest with ``PageCall``, which hosts of every version answer."""
        self._drop_streams()
        core, shard_map, rest, limit = self._core, self._shard_map, self._unmerged, self._remaining
        if self._reverse and self._is_one_span:
            # Each pass of ``SortedScan`` would read the whole range, because the last keys arrive last.
            self.finished = True
            raise Unimplemented("a host is too old to scan these keys in reverse: upgrade all hosts and learners")
        if self._ordered:
            self._fallback = SortedScan(core, shard_map, rest, self._consistency, limit, self._reverse, self._keys_only)
        else:
            self._fallback = PagedScan(core, shard_map, rest, self._consistency, limit, self._keys_only)

    def _step_fallback(self, fallback: Scan, deadline_us: int) -> Call | None:
        try:
            call = fallback.step(deadline_us)
        finally:
            self.finished = fallback.finished
        if call is None:
            self.as_of_us = min(self.as_of_us, fallback.as_of_us)
            self._ready = fallback.take_rows()
        return call

    def _drop_streams(self) -> None:
        for stream in self._streams:
            if stream.page is not None:
                self._core.cancel(stream.page)
        self._streams, self._waiting = [], []

    def close(self) -> None:
        self.finished = True
        self._drop_streams()
        if self._fallback is not None:
            self._fallback.close()


class Count(Scan):
    """Counts the user keys ``wanted`` on the hosts, a bounded page at a time. It has no rows.

    ``step`` returns None after each page, so that the next pages get a new deadline.
    """

    def __init__(self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, consistency: Freshness) -> None:
        super().__init__(core, consistency, None)
        self.finished = wanted.is_empty()
        self.total = 0
        self._shard_map = shard_map
        self._wanted = wanted
        self._unsent = [HostStream([span_of(shard_map, wanted)[0]], wanted)]
        self._pages: deque[OrderedPage] = deque()
        self._fallback: PagedScan | None = None

    def step(self, deadline_us: int) -> Call | None:
        if self.finished:
            return None
        if self._fallback is not None:
            call = self._fallback.step(deadline_us)
            if call is None:
                self.total += len(self._fallback.take_rows())
                self.finished = self._fallback.finished
            return call
        for stream in self._unsent:
            page = OrderedPage(stream.unread, stream.spans, 1, self._consistency, deadline_us)
            page.count_only = True
            _submit(self._core, page)
            self._pages.append(page)
        self._unsent = []
        if not self._pages[0].done:
            return self._pages[0]
        self._absorb(self._pages.popleft())
        return None

    def _absorb(self, page: OrderedPage) -> None:
        if isinstance(page.error, Unimplemented):
            # The streams are at different keys, so start again.
            self.close()
            self.finished, self.total = False, 0
            self._fallback = PagedScan(self._core, self._shard_map, self._wanted, self._consistency, None, True)
            return
        self._check(page)
        for answer in page.replies:
            self.total += answer.reply.count
            if answer.reply.boundary:
                self._unsent.append(HostStream(answer.spans, _unread_after(page, answer.reply)))
        self.finished = not self._unsent and not self._pages

    def close(self) -> None:
        self.finished = True
        for page in self._pages:
            self._core.cancel(page)
        self._pages.clear()
        if self._fallback is not None:
            self._fallback.close()


def _submit(core: PageReader, page: OrderedPage) -> None:
    for part in tuple(page.parts):  # Routing adds parts.
        assert isinstance(part, PageCall)
        core.submit_page(part)


def _rows_in(reply: OrderedScanReply) -> list[Row]:
    count = len(reply.keys)
    columns = (reply.keys, reply.values or [b""] * count, reply.revisions, reply.ttls_ms or [0] * count)
    return list(zip(*columns, strict=True))


def _unread_after(page: OrderedPage, reply: OrderedScanReply) -> KeyRange:
    return KeyRange(page.keys.start, reply.boundary) if page.reverse else KeyRange(reply.boundary, page.keys.end)


def plan_scan(
    core: PageReader,
    shard_map: ShardMap,
    wanted: KeyRange,
    ordered: bool,
    limit: int | None,
    consistency: Freshness,
    reverse: bool = False,
    keys_only: bool = False,
) -> Scan:
    """Return the scan to use for the user keys in ``wanted``. ``reverse`` implies ``ordered``."""
    # Routing keys are read directly if their order is the requested one, or if all keys are wanted in any order.
    is_one_span = shard_map.partitioning is Partitioning.RANGE or _is_in_one_slot(wanted)
    is_direct = not reverse and (is_one_span or (not ordered and wanted == KeyRange()))
    if is_direct or wanted.is_empty() or limit == 0:
        return PagedScan(core, shard_map, wanted, consistency, limit, keys_only)
    return MergedScan(core, shard_map, wanted, consistency, limit, ordered or reverse, reverse, keys_only)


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
