"""Lists keys at an exact cut, from which a whole stream continues (docs/protocol/cuts.md, "Starting")."""

from __future__ import annotations

from collections.abc import Callable

from shardraft.errors import ShardraftError
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft_router.core.calls import detached
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.scans import CutScan
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.cursors import Row, span_of
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import CoreTasks, Steps
from shardraft_router.core.watches.positions import UNWATCHED, Progress, position_of, progress_after


def spans_shards(shard_map: ShardMap, keys: KeyRange) -> bool:
    """Return whether the user keys ``keys`` may be in several shards. Within one, a stream is whole without a cut."""
    span = span_of(shard_map, keys)[0]
    return shard_map.shard_of(span.start).key_range.overlap(span) != span


class CutListing:
    """One attempt to list the user keys ``keys``. Without ``has_rows``, it only finds a cut."""

    def __init__(self, core: CutReader, keys: KeyRange, policy: Freshness, has_rows: bool) -> None:
        shard_map = core.shard_map
        assert shard_map is not None, "the shard map must be known before a listing starts"
        self.error: ShardraftError | None = None
        self._span = span_of(shard_map, keys)[0]
        options = ScanOptions(policy, ordered=False) if has_rows else ScanOptions(policy, limit=0)
        self.scan = CutScan(core, shard_map, keys, options, is_exact=has_rows)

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
