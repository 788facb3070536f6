"""Scans and counts for hosts of earlier versions, which answer an ``OrderedPage`` with ``Unimplemented``.

The fallbacks read with ``PageCall``, which hosts of every version answer.
"""

from __future__ import annotations

from operator import itemgetter
from typing import Final

from shardraft.errors import ShardraftError, Unimplemented
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.calls import Call, PageCall
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.cursors import (
    Count,
    MergedScan,
    PagedScan,
    PageReader,
    Row,
    ScanCursor,
    after_key,
    in_slot,
    is_one_span,
)
from shardraft_router.core.scans.ordered_pages import ScanOptions

SORTED_PAGES_MAX: Final = 32
"""The most full pages that ``SortedScan`` sorts in memory. A larger scan takes several passes."""
SORTED_BYTES_MAX: Final = 8 << 20
"""The most bytes of values that ``SortedScan`` sorts in memory. A larger scan takes several passes."""


class ScanWithFallback(MergedScan):
    """A ``MergedScan`` that reads its remaining keys with a fallback once a host has refused a page."""

    def __init__(self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, options: ScanOptions) -> None:
        super().__init__(core, shard_map, wanted, options)
        self._wanted = wanted
        self._fallback: ScanCursor | None = None

    def step(self, deadline_us: int) -> Call | None:
        fallback = self._fallback
        if fallback is None:
            try:
                return super().step(deadline_us)
            except Unimplemented:
                fallback = self._fallback = self._plan_fallback()
        elif self._ready:
            return None
        try:
            call = fallback.step(deadline_us)
        finally:
            self.finished = fallback.finished
        if call is None:
            self.as_of_us = min(self.as_of_us, fallback.as_of_us)
            self._ready = fallback.take_rows()
        return call

    def _plan_fallback(self) -> ScanCursor:
        options = self._options.with_limit(self._remaining)
        if options.reverse and is_one_span(self._shard_map, self._wanted):
            # Each pass of ``SortedScan`` would read the whole range, because the last keys arrive last.
            raise Unimplemented("a host is too old to scan these keys in reverse: upgrade all hosts and learners")
        if options.ordered or options.reverse:
            return SortedScan(self._core, self._shard_map, self._unmerged, options)
        return FilteredScan(self._core, self._shard_map, self._unmerged, options)

    def close(self) -> None:
        super().close()
        if self._fallback is not None:
            self._fallback.close()


class CountWithFallback(Count):
    """A ``Count`` that fetches the keys and counts them itself once a host has refused a page."""

    def __init__(self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, consistency: Freshness) -> None:
        super().__init__(core, shard_map, wanted, consistency)
        self._shard_map = shard_map
        self._wanted = wanted
        self._fallback: FilteredScan | None = None

    def step(self, deadline_us: int) -> Call | None:
        fallback = self._fallback
        if fallback is None:
            try:
                return super().step(deadline_us)
            except Unimplemented:
                self._restart()
                return None
        call = fallback.step(deadline_us)
        if call is None:
            self.total += len(fallback.take_rows())
            self.finished = fallback.finished
        return call

    def _restart(self) -> None:
        # The streams have counted up to different keys, so no single range remains to be counted.
        self.finished, self.total = False, 0
        options = ScanOptions(self._options.consistency, ordered=False, keys_only=True)
        self._fallback = FilteredScan(self._core, self._shard_map, self._wanted, options)

    def close(self) -> None:
        super().close()
        if self._fallback is not None:
            self._fallback.close()


class FilteredScan(PagedScan):
    """An unordered scan of keys in many slots. It reads slot by slot from a host that ignores ``PageCall.within``."""

    def __init__(self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, options: ScanOptions) -> None:
        super().__init__(core, shard_map, wanted, options)
        self._slots = shard_map.slots
        self.lowest = 0
        """If not 0, only this many smallest user keys are needed, so hosts may omit the other keys from each page."""
        self.candidates: KeyRange | None = None
        """If set, only the user keys in this range are still needed, so hosts may omit the other keys."""
        self._can_filter = True
        """Whether the hosts apply ``PageCall.within``."""

    def _submit(self, page: PageCall) -> None:
        if self._can_filter and self.candidates is not None:
            page.within = self.candidates
        if self.lowest:
            page.limit, page.lowest = self.lowest, True
        super()._submit(page)

    def _absorb(self, page: PageCall, deadline_us: int) -> None:
        within = page.within
        # Hosts that apply the filter also report their shard's revision.
        if page.error is None and within is not None and page.revision is None:
            self._check(page)
            self._scan_each_slot(KeyRange(page.start, page.end), within)
        else:
            super()._absorb(page, deadline_us)

    def _scan_each_slot(self, asked: KeyRange, within: KeyRange) -> None:
        """Scan the routing keys ``asked`` slot by slot, for the user keys in ``within``."""
        self.lowest, self._can_filter = 0, False
        parts = [in_slot(slot, within).overlap(asked) for slot in range(self._slots)]
        self._ranges.extendleft([(part, None) for part in reversed(parts) if not part.is_empty()])
        self._ahead = self._core.limits.pages_in_flight_max


class SortedScan(ScanCursor):
    """An ordered scan of keys in many slots, for hosts that cannot answer an ``OrderedPage``.

    It reads the keys in passes. Each pass visits all slots, and keeps the first keys that fit in memory. Once those are
    enough, it requests only keys that could displace them, so a pass does not read the whole range.
    """

    def __init__(self, core: PageReader, shard_map: ShardMap, wanted: KeyRange, options: ScanOptions) -> None:
        super().__init__(core, options)
        self._shard_map = shard_map
        self._reverse = options.reverse
        self._kept: list[Row] = []
        self._unread = wanted
        self._pass = self._begin_pass()

    def _begin_pass(self) -> FilteredScan:
        paged = FilteredScan(self._core, self._shard_map, self._unread, self._options.with_limit(None))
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
        self._kept.sort(key=itemgetter(0), reverse=self._reverse)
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
