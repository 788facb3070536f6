"""Scans and counts at a cut.

Their ``step`` also returns None after each page, perhaps without rows, so that the next page gets a new deadline.
"""

from __future__ import annotations

from collections.abc import Generator, MutableMapping
from functools import partial
from typing import Final, TypeAlias

from shardraft.errors import DeadlineExceeded, NotWhole, ShardraftError
from shardraft.requests import Consistency
from shardraft.requests.cuts import FIRST_ROUND, FIXED, LATER_ROUND, ONE_PAGE, CutRequest
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange, Partitioning
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NEVER_US
from shardraft_router.core.calls import UNPROVED_US, Call, detached
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.read_cut import PIN_LOST, ReadCut, ShardStart
from shardraft_router.core.cuts.renewals import PinRenewals
from shardraft_router.core.cuts.requests import FirstRound, NamedKeys, ScanRequests
from shardraft_router.core.cuts.streams import PinnedStream, PinnedStreams, Search
from shardraft_router.core.exchange import deadline_exceeded
from shardraft_router.core.freshness import Demand
from shardraft_router.core.scans.cursors import MergingCursor, Row, rows_in, span_of, submit_parts
from shardraft_router.core.scans.ordered_pages import HostPage, ScanOptions
from shardraft_router.core.scans.plans import is_in_routing_order

_Steps: TypeAlias = Generator[Call | None, None, None]
_Attempt: TypeAlias = Generator[Call | None, None, str]
"""Returns why the read must start again, or an empty string."""
_HOST_FAILED: Final = "its hosts kept failing or changing"


class CutScan(MergingCursor):
    """Returns the user keys ``wanted`` in order, as they were at one cut. With a limit of 0, it only finds that cut.

    It holds back its first rows, so that it can still start again. With ``page_bytes``, it holds back all, and ends
    after the first row beyond values of that total size.

    With ``early_rows``, the scan drains its pins into that mapping with ``setdefault``, so that they do not overflow.
    None there is an absent key. Once the scan has finished, those entries replace whatever it has returned for their
    keys. An exact scan always drains.
    """

    def __init__(
        self, core: CutReader, shard_map: ShardMap, wanted: KeyRange, options: ScanOptions, cut: ReadCut | None = None,
        is_exact: bool = False, early_rows: MutableMapping[bytes, Row | None] | None = None, page_bytes: int = 0,
        named: NamedKeys | None = None,
    ) -> None:  # fmt: skip
        super().__init__(core, wanted, options)
        self.finished = wanted.is_empty()
        self.early_rows = {} if is_exact and early_rows is None else early_rows
        self.holds_back = True
        """If False, each page is returned at once, which saves memory."""
        self._reader = core
        self._shard_map = shard_map
        self._wanted = wanted
        self._owns_cut = cut is None
        self._cut = cut or ReadCut(core, is_exact)
        self._page_bytes = page_bytes
        self._requests = ScanRequests(options, is_in_routing_order(shard_map, wanted, options), named)
        self._streams = PinnedStreams(core, self._cut, self._requests)
        self._renewals: PinRenewals | None = None
        self._held_back: list[Row] = []
        self._held_bytes = 0
        self._is_streaming = False
        self._pages = 0
        """The number of pages at the fixed cut."""
        self._has_started = False
        self._steps: _Steps | None = None
        self._awaited: Call | None = None

    @property
    def starts(self) -> list[ShardStart]:
        """Where a stream continues an exact scan, or one with a limit of 0, once it has returned a row or finished."""
        return self._cut.starts

    def order_of(self, key: bytes) -> bytes:
        """Return the bytes by which the rows are sorted."""
        return self._shard_map.routing_key(key) if self._requests.by_routing_key else key

    def step(self, deadline_us: int) -> Call | None:
        self._deadline_us = deadline_us
        if self.finished or self._ready:
            return None
        if not self._has_started:
            self._has_started, self._steps = True, self._run()
        steps, awaited = self._steps, self._awaited
        if steps is not None and (awaited is None or awaited.done):
            try:
                awaited = self._awaited = next(steps, None)
            except ShardraftError:
                self.close()
                raise
        return awaited

    def _run(self) -> _Steps:
        failures, give_up_us, refusal = 0, NEVER_US, ""
        if self._is_short() and (yield from self._read_one_page()):
            return
        while True:
            try:
                cause = "" if self._cut.is_fixed else (yield from self._agree(min(give_up_us, self._deadline_us)))
            except DeadlineExceeded as error:
                if not refusal:
                    raise
                raise NotWhole(refusal) from error
            cause = cause or (yield from self._read_pages())
            if not cause:
                return
            if self._cut.is_used:
                raise NotWhole(cause)
            self._start_again()
            if cause != _HOST_FAILED:
                refusal = cause
                yield None  # The search for a lost pin may have used up the deadline.
            failures, give_up_us = failures + 1, min(give_up_us, self._deadline_us)
            if not (yield from self._pause(failures, give_up_us)):
                raise NotWhole(refusal) if refusal else deadline_exceeded("no", None, None)

    def _pause(self, failures: int, until_us: int) -> Generator[Call, None, bool]:
        """Returns whether time remains."""
        pause = self._reader.cuts.pause(failures, until_us)
        yield pause
        if pause.error is not None:
            raise detached(pause.error)
        return self._reader.cuts.tasks.now_us < until_us

    def _start_again(self) -> None:
        self._streams.cancel()
        self._cut.start_again()
        self._renewals, self._held_back, self._held_bytes, self._pages = None, [], 0, 0
        self._waiting, self._unmerged, self._remaining = [], self._wanted, self._options.limit

    # The rounds.

    def _is_short(self) -> bool:
        limit = self._options.limit
        return bool(limit and limit <= self._core.limits.page_entries_max and self._owns_cut and not self._cut.is_exact)

    def _read_one_page(self) -> Generator[Call | None, None, bool]:
        """Try a cut of only the first page, which other transactions cannot delay. Returns whether it sufficed."""
        shard_count = 1
        while shard_count:
            keys = self._keys_of_first_shards(shard_count)
            page = self._first_round(ONE_PAGE, keys, self._deadline_us)
            yield page
            self._check(page)
            needs_more_shards = False
            if not self._cut.add_round(page.replies, not self._is_linearizable()) and self._cut.is_fixed:
                for reply in page.replies:
                    self._add_page(reply, keys)
                if (yield from self._complete_page(keys)):
                    self._finish()
                    return True
                needs_more_shards = keys != self._wanted and not self._streams.streams
            self._start_again()
            shard_count = 2 * shard_count if needs_more_shards else 0
        return False

    def _keys_of_first_shards(self, count: int) -> KeyRange:
        """With range partitioning, a page must not depend on shards far beyond its rows, which may be down."""
        shard_map, wanted = self._reader.shard_map or self._shard_map, self._wanted
        if shard_map.partitioning is not Partitioning.RANGE:
            return wanted
        shards = shard_map.shards_over(wanted)
        first = shards[-count:] if self._reverse else shards[:count]
        return wanted.overlap(KeyRange(first[0].key_range.start, first[-1].key_range.end))

    def _complete_page(self, keys: KeyRange) -> Generator[Call | None, None, bool]:
        """Ask each host that has more than its share for further rows. Returns whether the cut sufficed for all rows.

        The cut was chosen without those rows, so they are read in another round, which must leave it unchanged.
        """
        streams, asked_again = self._streams, list[str]()
        while not self._merge_pages():
            if not streams.streams:
                return keys == self._wanted
            stream = next(each for each in streams.streams if self._is_awaited(each))
            if stream.endpoint in asked_again:
                if not self._page_bytes:
                    return False  # The values are large, and a long read needs pins.
                yield None
            asked_again.append(stream.endpoint)
            call = streams.request_page(stream, self._request(LATER_ROUND), self._page_limit(), self._deadline_us)
            if not call.done:
                yield call
            pages = streams.take_pages()
            if any(each.search is not None for each in streams.streams) or not self._cut.is_kept_by(pages[0][0]):
                return False
            self._pages += 1
            self._add_page(pages[0][0], pages[0][1])
        return True

    def _is_linearizable(self) -> bool:
        policy = self._options.consistency
        return policy.age_us_max == 0 if isinstance(policy, Demand) else policy is Consistency.LINEARIZABLE

    def _request(self, stage: int) -> CutRequest:
        asked = self._cut.request(stage)
        asked.omits_rows = self._options.limit == 0
        return asked

    def _page_limit(self) -> int:
        """Later pages grow, because the writes that the cut hides can leave a page without rows."""
        entries_max = self._core.limits.page_entries_max
        return min(entries_max, (self._remaining or entries_max) << min(self._pages // 4, 16))

    def _first_round(self, stage: int, keys: KeyRange, deadline_us: int) -> FirstRound:
        shard_map, requests, options = self._reader.shard_map or self._shard_map, self._requests, self._page_options()
        spans = [span_of(shard_map, keys)[0]]
        if requests.named is not None:
            spans = list({shard_map.shard_of(key).key_range: None for key in requests.named.keys})
        page = FirstRound(requests, self._request(stage), keys, spans, self._page_limit(), options, deadline_us)
        page.needs_only_rows = self._owns_cut and not self._cut.is_exact and options.limit != 0
        if shard_map.partitioning is Partitioning.HASH and spans[0] == KeyRange() and not requests.by_routing_key:
            if stage == ONE_PAGE:
                page.rows_wanted, page.slots = page.limit, shard_map.slots
            page.allows_one_voter = options.allows_one_voter and options.consistency is Consistency.LINEARIZABLE
            page.continues_at_hosts = stage != ONE_PAGE and not (options.count_only or options.bare_keys)
        submit_parts(self._core, page)
        return page

    def _agree(self, deadline_us: int) -> _Attempt:
        """Repeat the first page until it is whole, and keep its rows."""
        cut, streams, keys = self._cut, self._streams, self._wanted
        first = self._first_round(FIRST_ROUND, keys, deadline_us)
        yield first
        self._check(first)
        replies = first.replies
        cause = cut.add_round(replies, not self._is_linearizable())
        while not cause and not cut.is_fixed:
            streams.streams = [PinnedStream(endpoint, spans, keys) for endpoint, spans in cut.homes]
            asked, limit = self._request(LATER_ROUND), self._page_limit()
            for call in [streams.request_page(stream, asked, limit, deadline_us) for stream in streams.streams]:
                if not call.done:
                    yield call
            replies = [page for page, _ in streams.take_pages()]
            if streams.streams:
                return _HOST_FAILED
            self._age_with(replies, first.replies[0].answered_us)
            cause = cut.add_round(replies, False)
        for reply in replies if not cause else []:
            self._add_page(reply, keys)
        return cause

    def _age_with(self, replies: list[HostPage], sent_us: int) -> None:
        """A later round may lower the cut below the proofs of the first. A policy with a bound has its minimums."""
        policy = self._options.consistency
        if policy is Consistency.STALE or (isinstance(policy, Demand) and policy.age_us_max is None):
            for age_us in [part.age_us for each in replies for part in each.reply.parts]:
                self.as_of_us = min(self.as_of_us, UNPROVED_US if age_us is None else sent_us - age_us)

    # The pages at the fixed cut.

    def _add_page(self, page: HostPage, keys: KeyRange) -> None:
        reply = page.reply
        self._waiting += rows_in(reply)
        if reply.boundary:
            unread = KeyRange(keys.start, reply.boundary) if self._reverse else KeyRange(reply.boundary, keys.end)
            # Reading ahead would narrow a pin beyond the start of the next scan that shares the cut.
            middle = reply.keys[len(reply.keys) // 2] if reply.keys and self._owns_cut else b""
            self._streams.streams.append(PinnedStream(page.endpoint, page.spans, unread, middle))

    def _ranges_to_merge(self) -> list[KeyRange]:
        return [stream.unread for stream in self._streams.streams]

    def _merge_pages(self) -> bool:
        """Hold back the rows that all streams have covered. Returns whether the scan has reached one of its limits."""
        self._merge(self._ranges_to_merge())
        rows, self._ready = self._ready, []
        if self._requests.by_routing_key:
            rows = _with_user_keys(rows)
        self._held_back += rows
        if self._is_streaming or self._remaining == 0 or not self._streams.streams or not rows:
            return self._remaining == 0
        self._held_bytes += sum([len(row[1]) if self._page_bytes else len(row[0]) + len(row[1]) for row in rows])
        return 0 < self._page_bytes <= self._held_bytes - len(rows[-1][1])

    def _is_small(self) -> bool:
        """Returns whether the scan has read so little that it holds back its rows, and starts again at any failure."""
        limits = self._core.limits
        is_small = len(self._held_back) <= limits.whole_rows_max and self._held_bytes <= limits.whole_bytes_max
        return is_small and self.holds_back

    def _read_pages(self) -> _Attempt:
        streams, failures = self._streams, 0
        if self._cut.is_used:
            streams.streams = [PinnedStream(endpoint, spans, self._wanted) for endpoint, spans in self._cut.homes]
        while not self._merge_pages() and streams.streams:
            awaited = self._request_pages()
            if not self._is_streaming and self._may_stream() and not (yield from self._begin_streaming()):
                return PIN_LOST
            if self._is_streaming:
                self._hand_over()
            call, search = awaited.call, awaited.search
            if search is None or self._ready:
                yield None  # The consumer may take long over the rows, so a search needs a new deadline too.
            if search is None:
                failures = 0
            elif not self._cut.is_used and self._is_small():
                return PIN_LOST if search.forgotten else _HOST_FAILED
            elif call is None:
                failures += 1
                if not (yield from self._repeat_search(awaited, search, failures)):
                    return PIN_LOST
            if call is not None and not call.done:
                yield call
            for page, keys in streams.take_pages():
                self._pages += 1
                self._add_page(page, keys)
        self._finish()
        return ""

    def _is_awaited(self, stream: PinnedStream) -> bool:
        return stream.unread.end == self._unmerged.end if self._reverse else stream.unread.start == self._unmerged.start

    def _request_pages(self) -> PinnedStream:
        """Request a page for each stream that is running out, and return one without which no row can be merged."""
        streams, awaited = self._streams, list[PinnedStream]()
        for stream in streams.streams:
            is_awaited = self._is_awaited(stream)
            is_running_out = stream.middle != b"" and not self._unmerged.holds(stream.middle)
            is_due = is_awaited or is_running_out or stream.search is not None
            if stream.call is None and is_due and not stream.must_pause:
                limit = self._page_limit()
                call = streams.request_page(stream, self._request(FIXED), limit, self._deadline_us)
                if self._may_hedge():
                    call.hedge = partial(streams.hedge, limit)
            awaited += [stream] if is_awaited else []
        if self._renewals is None:
            self._renewals = PinRenewals(self._reader, self._cut, streams, self.early_rows is not None)
            for stream in streams.streams:
                if stream.call is None:  # Pin the cut now, while the host's past still reaches it.
                    self._renewals.renew(stream, False)
        return awaited[0]

    def _may_hedge(self) -> bool:
        """A draining scan stays at its host, because other replicas lack the records that it is draining."""
        return self._options.consistency is not Consistency.LINEARIZABLE and self.early_rows is None

    def _repeat_search(self, stream: PinnedStream, search: Search, failures: int) -> Generator[Call, None, bool]:
        """Wait after every replica has failed. Returns False if the pin is lost."""
        if set(search.tried).issubset(search.forgotten):
            return False
        if not (yield from self._pause(failures, self._deadline_us)):
            if search.forgotten:
                return False
            raise deadline_exceeded("no", None, search.cause)
        search.tried, stream.must_pause = [], False
        return True

    def _may_stream(self) -> bool:
        return not self._page_bytes and self._requests.named is None and not self._is_small()

    def _begin_streaming(self) -> Generator[Call, None, bool]:
        """Returns False if a pin is lost, as it is if a flush has preceded it. Until now the scan can start again."""
        renewals = self._renewals
        assert renewals is not None, "the first pages at the fixed cut create the pins"
        if not self._cut.is_used and not (yield from renewals.confirm(self._deadline_us)):
            return False
        self._is_streaming = True
        renewals.start()
        return True

    def _hand_over(self) -> None:
        self._ready, self._held_back, self._cut.is_used = self._held_back, [], True
        renewals, early_rows = self._renewals, self.early_rows
        if renewals is not None and early_rows is not None:
            drained = list(renewals.drained.values())
            renewals.drained.clear()
            for row in _with_user_keys(drained) if self._requests.by_routing_key else drained:
                early_rows.setdefault(row[0], row if row[2] else None)

    def _finish(self) -> None:
        self._hand_over()
        self.close()

    def close(self) -> None:
        if self._awaited is not None and not self._awaited.done:
            self._core.cancel(self._awaited)
        self.finished = self._has_started = True
        self._steps = self._awaited = None  # The generator refers back to this cursor.
        self._streams.cancel()
        self._waiting, self._held_back = [], []
        if self._renewals is not None:
            self._renewals.close()
        if self._owns_cut:
            self._cut.close()


def _with_user_keys(rows: list[Row]) -> list[Row]:
    return [(row[0][SLOT_BYTES:], row[1], row[2], row[3]) for row in rows]


class CutCount(CutScan):
    """Counts the user keys ``wanted`` on the hosts, which all advance at once. It has no rows."""

    def __init__(
        self, core: CutReader, shard_map: ShardMap, wanted: KeyRange, consistency: Consistency | Demand
    ) -> None:
        super().__init__(core, shard_map, wanted, ScanOptions(consistency, count_only=True, allows_one_voter=True))
        self.total = 0

    def _add_page(self, page: HostPage, keys: KeyRange) -> None:
        self.total += page.reply.count
        super()._add_page(page, keys)

    def _is_awaited(self, stream: PinnedStream) -> bool:
        return True

    def _is_small(self) -> bool:
        return self.total <= self._core.limits.whole_rows_max

    def _may_stream(self) -> bool:
        """A count can start again until its end, and its own pages renew its pins."""
        return False

    def _start_again(self) -> None:
        self.total = 0
        super()._start_again()
