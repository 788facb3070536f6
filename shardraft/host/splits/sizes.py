"""How large the shards of a host are, and when a walk is needed to know that better."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.host.context import HostContext
from shardraft.host.splits.measuring import Measurement
from shardraft.host.voter import Voter
from shardraft.shards.boundaries import slots_in
from shardraft.shards.shard_map import Partitioning, ShardMap
from shardraft.types import Index, ShardId

_SAMPLE_ROWS_MAX: Final = 2048
_SAMPLE_BYTES_MAX: Final = 4 << 20
"""What one report reads of all shards together to tell their sizes; those of larger shards are estimated."""
_SWEPT_BYTES_PER_US: Final = 1
"""The store deletes what has left faster than this; space that has not come back by then is taken by new data."""
REMEASURE_SHARE: Final = 8
"""A shard is measured again only after one part in this many may have changed."""
REFRESH_US: Final = 600_000_000
"""If it cannot have reached ``split_bytes``, it is also not measured again sooner than this."""


@attrs.frozen(slots=True)
class _Sample:
    """The first flushed rows of a shard. ``row_bytes`` is their mean size, or 0 if the shard has no further rows."""

    index: Index = 0
    end: bytes = b""
    read_bytes: int = 0
    row_bytes: int = 0


class ShardSizes:
    """Counting exactly would cost every put a read, for the size of what it overwrites.

    So small shards are read in full, and the others share the rest of what the state holds: by slots where keys are
    hashed, else by how much was written to each. Where a leader has walked over its shard, that result counts instead.
    """

    def __init__(self, context: HostContext) -> None:
        self.sizes: dict[ShardId, int] = {}
        """The latest estimates."""
        self.unswept_bytes = 0
        """What replicas that have left still take. It counts as free, or a full host would give all of them away."""
        self._store = context.store
        self._voters = context.voters
        self._measuring = context.measuring
        self._samples: dict[ShardId, _Sample] = {}
        self._swept_us = 0
        self._state_bytes = 0

    def estimate(self, state_bytes: int, shard_map: ShardMap, now_us: int) -> dict[ShardId, int]:
        """The bytes of each shard, those that are not flushed yet included."""
        self._measuring.grown_bytes += max(0, state_bytes - self._state_bytes)
        self._count_unswept(state_bytes, now_us)
        state_bytes -= self.unswept_bytes
        self._samples = {shard: self._sample(voter) for shard, voter in self._voters.items()}
        halvings = _halvings(shard_map)
        sizes: dict[ShardId, int] = {}
        weights: dict[ShardId, int] = {}
        for shard, sample in self._samples.items():
            machine = self._voters[shard].machine
            sizes[shard] = sample.read_bytes + machine.buffer_bytes
            state_bytes -= sample.read_bytes
            if not sample.row_bytes:
                continue
            if shard_map.partitioning is Partitioning.RANGE:
                # Both halves of a split inherit the whole revision.
                weights[shard] = 1 + (sample.row_bytes * machine.revision >> halvings.get(shard, 0))
            else:
                weights[shard] = slots_in(machine.key_range, shard_map.slots) if shard_map.splits else 1
        total = sum(weights.values())
        for shard, weight in weights.items():
            sizes[shard] += max(0, state_bytes) * weight // total
        for shard, voter in self._voters.items():
            if (measured := self._measuring.result_of(voter)) is not None:
                # A shard that was read in full is known better than by its host's growth.
                bound = self._bound_by_host(voter, measured) if shard in weights else sizes[shard]
                sizes[shard] = min(bound, measured.size_bytes + max(0, voter.written_bytes - measured.written_bytes))
        self.sizes = sizes
        return sizes

    def _bound_by_host(self, voter: Voter, measured: Measurement) -> int:
        """The shard has not grown by more than its host. This keeps overwrites from counting as growth."""
        return measured.size_bytes + self._measuring.grown_bytes - measured.grown_bytes + voter.machine.buffer_bytes

    def to_measure(self, shard_map: ShardMap, split_bytes: int, now_us: int) -> list[Voter]:
        """The leaders that need a walk, the largest first. Call ``estimate`` before."""
        due: list[tuple[int, ShardId]] = []
        for shard, voter in self._voters.items():
            if voter.raft.leading is None or not voter.serving:
                continue
            measured, size_bytes = self._measuring.result_of(voter), self.sizes[shard]
            if measured is None:
                is_due = self._needs_first_walk(voter, shard_map, split_bytes)
            elif shard_map.is_reshaping and size_bytes >= split_bytes:
                is_due = _has_changed(voter, measured)
            else:
                is_due = _has_changed(voter, measured) and now_us - measured.at_us >= REFRESH_US
            if is_due:
                due.append((-size_bytes, shard))
        return [self._voters[shard] for _, shard in sorted(due)]

    def _needs_first_walk(self, voter: Voter, shard_map: ShardMap, split_bytes: int) -> bool:
        size_bytes, splits = self.sizes[voter.shard], voter.machine.splits
        if not self._samples[voter.shard].row_bytes:
            return shard_map.is_reshaping and size_bytes >= split_bytes
        if splits.parent or splits.child:
            return True  # A boundary may lie anywhere, so the estimate says little.
        size_bytes_max = max(size_bytes, self._state_bytes + voter.machine.buffer_bytes)
        if shard_map.partitioning is Partitioning.HASH:
            # Hashed keys spread evenly unless they have tags; then the shard has had more than its share of writes.
            size_bytes_max = min(size_bytes_max, max(2 * size_bytes, voter.written_bytes))
        return shard_map.is_reshaping and size_bytes_max >= split_bytes

    def _count_unswept(self, state_bytes: int, now_us: int) -> None:
        left_bytes = sum([size for shard, size in self.sizes.items() if shard not in self._voters])
        if now_us >= self._swept_us:
            self.unswept_bytes = 0
        if left_bytes:
            self._swept_us = max(self._swept_us, now_us) + left_bytes // _SWEPT_BYTES_PER_US
        freed_bytes, self._state_bytes = max(0, self._state_bytes - state_bytes), state_bytes
        self.unswept_bytes = min(state_bytes, max(0, self.unswept_bytes + left_bytes - freed_bytes))

    def _sample(self, voter: Voter) -> _Sample:
        index, end = voter.machine.flushed_index, voter.machine.key_range.end
        known = self._samples.get(voter.shard, _Sample(0, end))
        if (known.index == index and known.end == end) or not voter.serving:
            return known
        rows = read_bytes = 0
        shards = len(self._voters)
        scan = self._store.scan(voter.shard, b"", end)
        try:
            for key, record in scan:
                rows += 1
                read_bytes += len(key) + len(record or b"")
                if rows * shards > _SAMPLE_ROWS_MAX or read_bytes * shards > _SAMPLE_BYTES_MAX:
                    return _Sample(index, end, read_bytes, read_bytes // rows)
        finally:
            scan.close()
        return _Sample(index, end, read_bytes, 0)


def _has_changed(voter: Voter, measured: Measurement) -> bool:
    """Deletes write few bytes, so operations count too."""
    written_bytes, operations = voter.written_bytes - measured.written_bytes, voter.machine.revision - measured.revision
    return REMEASURE_SHARE * written_bytes > measured.size_bytes or REMEASURE_SHARE * operations > measured.keys


def _halvings(shard_map: ShardMap) -> dict[ShardId, int]:
    """How many splits have led to the present range of each shard."""
    halvings: dict[ShardId, int] = {}
    for split in shard_map.splits:
        halvings[split.parent] = halvings[split.child] = halvings.get(split.parent, 0) + 1
    return halvings
