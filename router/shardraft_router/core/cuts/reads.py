"""A whole ``get_many``. Its keys travel in ordinary read requests, which concurrent calls share."""

from __future__ import annotations

from collections.abc import Sequence

from shardraft.requests.cuts import decode_read_indexes
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Index, ShardId
from shardraft_router.core.calls import detached
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.cuts.requests import NamedKeys
from shardraft_router.core.cuts.scans import CutScan
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.cursors import Row
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps


class CutRead:
    """Starts a read of distinct user ``keys``. Once ``run`` has ended, ``group`` has the result.

    The shard map must be known. If the replies may be torn, the keys are read again, at a cut.
    """

    def __init__(self, core: CutReader, keys: Sequence[bytes], consistency: Freshness, deadline_us: int) -> None:
        shard_map = core.shard_map
        assert shard_map is not None, "only a shard map tells whether the cluster has cuts"
        self._core = core
        self._shard_map: ShardMap = shard_map
        self._replies: list[tuple[ShardId, Index, bytes]] = []
        self.group = core.read_many(keys, consistency, deadline_us)
        self.group.needs = self._replies

    @property
    def is_finished(self) -> bool:
        """Whether the first replies are whole, so that ``run`` has nothing to do."""
        if not self.group.done or self.group.error is not None:
            return False
        shard_map = self._core.shard_map
        try:
            is_same_map = shard_map is not None and shard_map.epoch == self._shard_map.epoch
            return len(self._replies) == 1 or (is_same_map and self._are_whole())
        except ValueError:
            return False

    def _are_whole(self) -> bool:
        unheld: dict[ShardId, Index] = {}
        spans: dict[ShardId, tuple[Index, Index]] = {}
        """For each shard, the lowest applied index and the last atomic write of its replies, which may be several."""
        needs: list[dict[ShardId, Index]] = []
        for shard, applied, encoded in self._replies:
            index, last_atomic, _, encoded_needs = decode_read_indexes(encoded)
            if shard in spans:
                index = min(index, unheld[shard])
                applied, last_atomic = min(applied, spans[shard][0]), max(last_atomic, spans[shard][1])
                if last_atomic > applied:
                    return False
            unheld[shard], spans[shard] = index, (applied, last_atomic)
            if encoded_needs:
                needs += self._core.cuts.needs_of(shard, encoded_needs, self._shard_map)
        highest = self._core.cuts.highest_needs  # Comparing all pairs of shards would take quadratic time.
        doubtful = [(shard, index) for shard, index in unheld.items() if highest.get(shard, 0) > index]
        return all(each.get(shard, 0) <= index for each in needs for shard, index in doubtful)

    def run(self) -> Steps:
        """Yield the calls to wait for, each of which the caller must cancel if it stops waiting."""
        group = self.group
        if not group.done:
            yield group
        if group.error is not None:
            raise detached(group.error)
        if self.is_finished:
            return
        keys, shard_map = group.keys, self._shard_map
        named = NamedKeys([shard_map.routing_key(key) for key in keys], shard_map.partitioning.slot_bytes)
        options = ScanOptions(group.consistency, continues=True)
        scan = CutScan(self._core, shard_map, KeyRange(min(keys), max(keys) + b"\0"), options, named=named)
        rows: dict[bytes, Row] = {}
        while not scan.finished:
            while (call := scan.step(group.deadline_us)) is not None:
                yield call
            rows.update({row[0]: row for row in scan.take_rows()})
        group.as_of_us = scan.as_of_us
        for offset, key in enumerate(keys):
            found = rows.get(key)
            group.replace(offset, None if found is None else found[1], 0 if found is None else found[2])
