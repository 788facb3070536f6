"""Estimates the sizes of a host's shards, and decides which shards need an exact measurement (``measuring``)."""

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
"""The most rows and bytes that are sampled from all shards together for one host report.

The size of a shard that does not fit in its sample is estimated.
"""
_SWEPT_BYTES_PER_US: Final = 1
"""A lower bound on the rate at which the store deletes a removed replica's data, in bytes per microsecond.

If the state has not shrunk by the time that the deletion should have ended, new data is assumed to occupy the space.
"""
REMEASURE_SHARE: Final = 8
"""A shard is measured again only after more than 1 / ``REMEASURE_SHARE`` of its bytes or keys may have changed."""
REFRESH_US: Final = 600_000_000
"""The minimum interval between measurements of a shard, unless it may be due for an automatic split."""


@attrs.frozen(slots=True)
class _Sample:
    """A sample of the first flushed rows of a shard, taken at flushed index ``index`` while its range ended at
    ``end``.
    """

    index: Index = 0
    end: bytes = b""
    read_bytes: int = 0
    row_bytes: int = 0
    """The mean size of the sampled rows, or 0 if the sample covers the whole shard."""


class ShardSizes:
    """Estimates shard sizes. An exact count would cost every put a read, to get the size of the value that it
    overwrites.

    Small shards are read in full. The rest of the host's state size is divided among the other shards: by their slots
    with hash partitioning, and otherwise by how much was written to each. A leader's measurement of a shard takes
    precedence over this estimate.
    """

    def __init__(self, context: HostContext) -> None:
        self.sizes: dict[ShardId, int] = {}
        """The latest estimate for each shard, in bytes."""
        self.unswept_bytes = 0
        """The bytes of removed replicas that the store has not deleted yet.

        They are reported as free. Otherwise the planner would go on moving replicas off a full host until none was
        left.
        """
        self._store = context.store
        self._voters = context.voters
        self._measuring = context.measuring
        self._samples: dict[ShardId, _Sample] = {}
        self._swept_us = 0
        self._state_bytes = 0

    def estimate(self, state_bytes: int, shard_map: ShardMap, now_us: int) -> dict[ShardId, int]:
        """Update and return the estimated size of each local shard in bytes, including unflushed writes."""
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
                # The revision approximates the number of rows written. Both halves of a split inherit the parent's
                # revision, so halve the weight for each split.
                weights[shard] = 1 + (sample.row_bytes * machine.revision >> halvings.get(shard, 0))
            else:
                weights[shard] = slots_in(machine.key_range, shard_map.slots) if shard_map.splits else 1
        total = sum(weights.values())
        for shard, weight in weights.items():
            sizes[shard] += max(0, state_bytes) * weight // total
        for shard, voter in self._voters.items():
            if (measured := self._measuring.result_of(voter)) is not None:
                # A shard without a weight was read in full, which bounds its size more tightly than the growth of the
                # host's state does.
                bound = self._bound_by_host(voter, measured) if shard in weights else sizes[shard]
                sizes[shard] = min(bound, measured.size_bytes + max(0, voter.written_bytes - measured.written_bytes))
        self.sizes = sizes
        return sizes

    def _bound_by_host(self, voter: Voter, measured: Measurement) -> int:
        """Return an upper bound of the shard's size: it cannot have grown by more than its host since ``measured``.

        This prevents overwrites from being counted as growth.
        """
        return measured.size_bytes + self._measuring.grown_bytes - measured.grown_bytes + voter.machine.buffer_bytes

    def to_measure(self, shard_map: ShardMap, split_bytes: int, now_us: int) -> list[Voter]:
        """Return the local leaders whose shards need a measurement, largest first. Call ``estimate`` first."""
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
            return True  # A split may have divided the data unevenly, so the estimate is unreliable.
        size_bytes_max = max(size_bytes, self._state_bytes + voter.machine.buffer_bytes)
        if shard_map.partitioning is Partitioning.HASH:
            # Hashed keys spread evenly over the shards unless they share tags. So assume at most twice the estimate,
            # unless more was written to this shard, as happens when many keys have one tag.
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
    """Returns whether the shard has changed enough to be measured again.

    Operations are counted as well as bytes, because deletes write few bytes.
    """
    written_bytes, operations = voter.written_bytes - measured.written_bytes, voter.machine.revision - measured.revision
    return REMEASURE_SHARE * written_bytes > measured.size_bytes or REMEASURE_SHARE * operations > measured.keys


def _halvings(shard_map: ShardMap) -> dict[ShardId, int]:
    """Return, for each shard, the number of splits that produced its current range."""
    halvings: dict[ShardId, int] = {}
    for split in shard_map.splits:
        halvings[split.parent] = halvings[split.child] = halvings.get(split.parent, 0) + 1
    return halvings
