"""Estimates the sizes of a host's shards, and decides which shards need an exact measurement (``measuring``)."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.host.context import HostContext
from shardraft.host.splits.measuring import Measurement
from shardraft.host.voter import Voter
from shardraft.kv.size import SizeEstimate
from shardraft.kv.state_machine import ShardStateMachine
from shardraft.shards.boundaries import slots_in
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import Partitioning, ShardMap
from shardraft.types import Index, ShardId

_SAMPLE_ROWS_MAX: Final = 2048
_SAMPLE_BYTES_MAX: Final = 4 << 20
"""The most rows and bytes that are sampled from all shards together for one host report.

The size of a shard that does not fit in its sample is estimated.
"""
REFRESHED_SHARDS_MAX: Final = 32
"""The most shards of known size for which one report reads the store. The shards take turns.

The others are reported with their size as of their last flush or refresh.
"""
_SWEPT_BYTES_PER_US: Final = 1
"""A lower bound on the rate at which the store deletes a removed replica's data, in bytes per microsecond.

If the state has not shrunk by the time that the deletion should have ended, new data is assumed to occupy the space.
"""
REMEASURE_SHARE: Final = 8
"""A shard is measured again only after more than 1 / ``REMEASURE_SHARE`` of its bytes or keys may have changed."""
REFRESH_US: Final = 600_000_000
"""The minimum interval between measurements of a shard, unless it may be due for a split or its estimate is poor."""
ERROR_SHARE: Final = 16
"""A shard is measured once the standard error of its estimate exceeds 1 / ``ERROR_SHARE`` of its size."""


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
    is_interrupted: bool = False
    """Whether the time slice ended before the sample did. A later report then takes the sample again."""


class ShardSizes:
    """Gives each local voter's ``SizeEstimate`` its base, and decides when a walk must correct it.

    Small shards are read in full. A shard without a base, as after a restart, gets a share of the host's state size: by
    its slots with hash partitioning, and otherwise by how much was written to it.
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
        self._time_slice = context.time_slice
        self._voters = context.voters
        self._measuring = context.measuring
        self._samples: dict[ShardId, _Sample] = {}
        self._rotation = 0
        """The position among the voters of the next shard to refresh."""
        self._swept_us = 0
        self._state_bytes = 0
        self._started_us: int | None = None
        """The time of the first estimate."""

    def estimate(self, state_bytes: int, shard_map: ShardMap, now_us: int) -> dict[ShardId, int]:
        """Update and return the estimated size of each local shard in bytes, including unflushed writes."""
        self._started_us = now_us if self._started_us is None else self._started_us
        self._count_unswept(state_bytes, now_us)
        samples: dict[ShardId, _Sample] = {}
        sizes: dict[ShardId, int] = {}
        for position, (shard, voter) in enumerate(self._voters.items()):
            machine, sample = voter.machine, self._samples.get(shard)
            is_next = (position - self._rotation) % len(self._voters) < REFRESHED_SHARDS_MAX
            if is_next or sample is None or sample.end != machine.key_range.end or machine.size.size_bytes is None:
                sample = self._sample(voter)
                if not self._time_slice.is_over:
                    machine.update_size()
                    if voter.serving and not sample.row_bytes and not machine.is_flushing:
                        machine.size.correct(sample.read_bytes + machine.size.buffered_bytes)
            samples[shard] = sample
            if (size_bytes := machine.size.size_bytes) is not None:
                sizes[shard] = size_bytes
        self._samples = samples
        self._rotation += REFRESHED_SHARDS_MAX
        if len(sizes) < len(self._voters):
            self._guess_others(sizes, state_bytes - self.unswept_bytes, shard_map)
        self.sizes = sizes
        return sizes

    def _guess_others(self, sizes: dict[ShardId, int], state_bytes: int, shard_map: ShardMap) -> None:
        """Add the shards without a base to ``sizes``, by dividing the rest of ``state_bytes`` among them."""
        halvings, is_known = _halvings(shard_map), state_bytes > 0
        known_bytes = sum(sizes.values())
        weights: dict[ShardId, int] = {}
        for shard, sample in self._samples.items():
            machine = self._voters[shard].machine
            state_bytes -= sizes[shard] - machine.size.buffered_bytes if shard in sizes else sample.read_bytes
            if shard in sizes:
                continue
            is_known = is_known and not sample.is_interrupted
            if not sample.row_bytes:
                weights[shard] = 0
            elif shard_map.partitioning is Partitioning.RANGE:
                # The revision approximates the number of rows written. Both halves of a split inherit the parent's
                # revision, so halve the weight for each split.
                weights[shard] = 1 + (sample.row_bytes * machine.revision >> halvings.get(shard, 0))
            else:
                weights[shard] = slots_in(machine.key_range, shard_map.slots) if shard_map.splits else 1
        total = max(1, sum(weights.values()))
        for shard, weight in weights.items():
            estimate, share = self._voters[shard].machine.size, max(0, state_bytes) * weight // total
            sizes[shard] = max(0, self._samples[shard].read_bytes + share + estimate.buffered_bytes)
            if is_known and weight:  # Otherwise the next report guesses again, with better information.
                estimate.guess(sizes[shard])
                # The share includes the store's overhead for the shards of known size, which may equal their size.
                error_bytes = known_bytes * weight // total
                estimate.variance = error_bytes * error_bytes

    def to_measure(self, shard_map: ShardMap, split_bytes: int, now_us: int) -> list[Voter]:
        """Return the local voters whose shards need a measurement: leaders first, then the largest first.

        Call ``estimate`` first. Followers measure too, or the reported size would jump when one becomes the leader.
        """
        due: list[tuple[bool, int, ShardId]] = []
        for shard, voter in self._voters.items():
            if not voter.serving:
                continue
            leads = voter.raft.leading is not None
            may_split = leads and shard_map.is_reshaping and self._may_be_large(voter, shard_map, split_bytes)
            if now_us < self._measuring.paused_until_us:
                # The pause after other walks must not delay a split.
                is_due = may_split and self.sizes[shard] >= split_bytes and self._measuring.result_of(voter) is None
            else:
                is_due = may_split or self._is_poorly_estimated(voter, now_us)
            if is_due:
                due.append((not leads, -self.sizes[shard], shard))
        return [self._voters[shard] for _, _, shard in sorted(due)]

    def _may_be_large(self, voter: Voter, shard_map: ShardMap, split_bytes: int) -> bool:
        """Returns whether the shard may have reached ``split_bytes``, and has no recent measurement."""
        size_bytes, measured = self.sizes[voter.shard], self._measuring.result_of(voter)
        if measured is not None:
            return size_bytes >= split_bytes and _has_changed(voter, measured)
        if voter.machine.size.guessed_bytes is None:
            return size_bytes >= split_bytes
        size_bytes_max = max(size_bytes, self._state_bytes + voter.machine.buffer_bytes)
        if shard_map.partitioning is Partitioning.HASH:
            # Hashed keys spread evenly over the shards unless they share tags. So assume at most twice the estimate,
            # unless more was written to this shard, as happens when many keys have one tag.
            size_bytes_max = min(size_bytes_max, max(2 * size_bytes, voter.written_bytes))
        return size_bytes_max >= split_bytes

    def _is_poorly_estimated(self, voter: Voter, now_us: int) -> bool:
        if not self._samples[voter.shard].row_bytes:
            return False  # The shard was read in full.
        size_bytes, estimate, splits = self.sizes[voter.shard], voter.machine.size, voter.machine.splits
        if estimate.guessed_bytes is not None:
            # A split may have divided the data unevenly. And deletes shrink a shard, but not the error of a guess.
            has_shrunk = REMEASURE_SHARE * (estimate.guessed_bytes - size_bytes) > estimate.guessed_bytes
            if splits.parent or splits.child or has_shrunk:
                return True
        if ERROR_SHARE * ERROR_SHARE * estimate.variance > size_bytes * size_bytes:
            return True
        # The samples may have missed rare large values, which the variance then does not show.
        measured_us = self._measuring.measured_us(voter.shard) or self._started_us or 0
        return REMEASURE_SHARE * estimate.replaced_bytes > size_bytes and now_us - measured_us >= REFRESH_US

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
        if (known.index == index and known.end == end and not known.is_interrupted) or not voter.serving:
            return known
        if not self._time_slice.count_read():
            return _Sample(index, end, known.read_bytes, max(1, known.row_bytes), is_interrupted=True)
        rows = read_bytes = 0
        shards = len(self._voters)
        scan = self._store.scan(voter.shard, b"", end)
        try:
            for key, record in scan:
                rows += 1
                read_bytes += len(key) + len(record or b"")
                if rows * shards > _SAMPLE_ROWS_MAX or read_bytes * shards > _SAMPLE_BYTES_MAX:
                    return _Sample(index, end, read_bytes, read_bytes // rows)
                if not self._time_slice.count_read():
                    return _Sample(index, end, read_bytes, read_bytes // rows, is_interrupted=True)
        finally:
            scan.close()
        return _Sample(index, end, read_bytes, 0)


def divide_size(parent: ShardStateMachine, child_range: KeyRange, shard_map: ShardMap) -> SizeEstimate:
    """Move a share of the size of ``parent``, which has just been split, to a new estimate for its child."""
    if shard_map.partitioning is Partitioning.RANGE:
        return parent.size.divide(1, 1)
    return parent.size.divide(slots_in(parent.key_range, shard_map.slots), slots_in(child_range, shard_map.slots))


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
