"""Lists keys at an exact cut, from which a whole stream continues (docs/protocol/cuts.md, "Starting")."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.requests.cuts import CutRequest
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.calls import detached
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.scans import CutScan
from shardraft_router.core.cuts.streams import PinnedStream
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.cursors import Row, span_of
from shardraft_router.core.scans.ordered_pages import HostPage, ScanOptions
from shardraft_router.core.tasks import CoreTasks, Steps
from shardraft_router.core.watches.positions import UNWATCHED, Progress, position_of, progress_after

LISTING_STREAMS_MAX: Final = 16
"""The most pages of a listing in flight, unless it has more hosts. For each, a host filters its whole key index."""


def spans_shards(shard_map: ShardMap, keys: KeyRange) -> bool:
    """Return whether the user keys ``keys`` may be in several shards. Within one, a stream is whole without a cut."""
    span = span_of(shard_map, keys)[0]
    return shard_map.shard_of(span.start).key_range.overlap(span) != span


class ParallelScan(CutScan):
    """An exact scan that returns its rows in no order, and reads several groups of each host's shards at once.

    With one page per host and round trip, a distant router could not load a large replica within its timeout.
    """

    def __init__(self, core: CutReader, shard_map: ShardMap, wanted: KeyRange, policy: Freshness) -> None:
        super().__init__(core, shard_map, wanted, ScanOptions(policy, ordered=False), is_exact=True)
        self._ended: list[PinnedStream] = []
        """The streams whose pins still cover their last page, each reduced to one key of that page."""
        self._requested_us = 0

    def _request(self, stage: int) -> CutRequest:
        self._requested_us = self._reader.cuts.tasks.now_us
        return super()._request(stage)

    def _add_page(self, page: HostPage, keys: KeyRange) -> None:
        super()._add_page(page, keys)
        streams = self._streams.streams
        if self._renewals is None and page.reply.boundary:
            streams += self._divide(streams.pop())
        elif self._renewals is not None and not page.reply.boundary:
            self._ended.append(PinnedStream(page.endpoint, page.spans, KeyRange(keys.start, keys.start + b"\0")))

    def _divide(self, stream: PinnedStream) -> list[PinnedStream]:
        spans = [KeyRange(part.start, part.end) for part in self._streams.parts_of(stream)]
        # On a narrow link the pages queue behind each other, and the last must still arrive before it counts as lost.
        round_us = max(1, self._reader.cuts.tasks.now_us - self._requested_us)
        pages_in_time = 1000 * self._core.limits.unanswered_ms_max // round_us
        count = max(1, min(len(spans), LISTING_STREAMS_MAX // len(self._cut.homes), pages_in_time))
        groups = [list[KeyRange]() for _ in range(count)]
        for position, span in enumerate(spans):
            groups[position * count // len(spans)].append(span)
        return [PinnedStream(stream.endpoint, group, stream.unread) for group in groups]

    def _ranges_to_merge(self) -> list[KeyRange]:
        return []

    def _is_awaited(self, stream: PinnedStream) -> bool:
        return True

    def _request_pages(self) -> PinnedStream:
        # Nothing drains the pins of an ended stream. If they overflowed, the host would drop the other pins too.
        renewals = self._renewals
        if renewals is not None:
            for stream in self._ended:
                renewals.renew(stream, False)
        self._ended = []
        return super()._request_pages()


class CutListing:
    """One attempt to list the user keys ``keys``. Without ``has_rows``, it only finds a cut."""

    def __init__(self, core: CutReader, keys: KeyRange, policy: Freshness, has_rows: bool) -> None:
        shard_map = core.shard_map
        assert shard_map is not None, "the shard map must be known before a listing starts"
        self.error: ShardraftError | None = None
        self._span = span_of(shard_map, keys)[0]
        self.scan: CutScan = (
            ParallelScan(core, shard_map, keys, policy)
            if has_rows
            else CutScan(core, shard_map, keys, ScanOptions(policy, limit=0))
        )

    def read(self, tasks: CoreTasks, timeout_us: int, absorb: Callable[[list[Row]], bool]) -> Steps:
        """Pass all rows to ``absorb``, unless that returns False. ``timeout_us`` applies to each request.

        A row replaces an earlier one of its key. With revision 0, it says that the key is absent.
        """
        scan = self.scan
        while absorb(scan.take_rows()) and not scan.finished:
            try:
                call = scan.step(tasks.now_us + timeout_us)
            except ShardraftError as error:
                self.error = detached(error)
                break
            if call is not None:
                yield call
        if scan.finished and self.error is None and scan.early_rows:
            absorb([row or (key, b"", 0, 0) for key, row in scan.early_rows.items()])
        scan.close()

    def progress(self) -> Progress:
        """Return the progress of a stream that has delivered the complete listing."""
        starts = [(self._span.overlap(start.key_range), start) for start in self.scan.starts]
        position = position_of([(keys, start.revision) for keys, start in starts if not keys.is_empty()], UNWATCHED)
        return progress_after(position, [(keys, first, last) for keys, start in starts for first, last in start.parts])
