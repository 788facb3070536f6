"""The set of a log's segments: starting new segments, deleting unneeded ones, and moving entries out of old ones.

A segment is deleted in three steps. It becomes *unneeded* when no shard needs an entry in it. The next block *releases*
it with a ``RELEASE`` item. Once that block is durable, the file is deleted. So recovery can distinguish a segment that
was deleted on purpose from one that was lost.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

from shardraft.platform.durable import sync_directory
from shardraft.storage.log.blocks import ITEM_HEADER_BYTES, SEAL_BYTES, Block, ItemKind
from shardraft.storage.log.segment import PlacedBlock, Segment, Spare, segment_path
from shardraft.storage.log.shard_logs import OFFSET_MASK, ShardLogs, shard_item
from shardraft.storage.log.start import FoundLog, SegmentHead, encode_head, verify_entry
from shardraft.types import Identity, Index, ShardId

SEGMENT_BYTES_MIN: Final = 1 << 20
SEGMENT_BYTES_MAX: Final = 64 << 20
"""The maximum size of a segment, except that a larger block gets a segment that is just large enough for it."""
SEGMENT_BYTES_DIVISOR: Final = 8
"""A new segment's size is the size of the log's live entries divided by this, so that a small log stays small.

The result is clamped between ``SEGMENT_BYTES_MIN`` and ``SEGMENT_BYTES_MAX``.
"""
SLOW_WRITE_US: Final = 500_000
"""The disk is slow if its latest write took this long.

Starting a segment without a spare takes four syncs, and preparing a spare three. So on a slow disk a segment must last.

Spares on a slow disk are not filled with zeros.
"""
SLOW_SEGMENT_BYTES_MIN: Final = 8 << 20
SLOW_SEGMENT_BLOCKS: Final = 16
"""On a slow disk, a new segment has room for this many blocks like its first. A spare must have room for half."""
HELD_BYTES_FACTOR: Final = 2
"""The allowed ratio of the segments' total size to the size of the live entries.

While the total exceeds that bound by more than ``HELD_BYTES_SPARE``, commits move live entries out of old segments, so
that those segments can be deleted.
"""
HELD_BYTES_SPARE: Final = 8 << 20
READ_OPEN_MAX: Final = 8
"""How many older segments stay open for reading.

A log may have hundreds of segments, and a host that runs out of file descriptors exits.
"""
_RELEASE_BYTES: Final = ITEM_HEADER_BYTES + 4
_FIRST_WRITE_BLOCKS: Final = 2
"""The number of blocks in a segment's first write: the head, and the block that needed the new segment."""

MOVED_BYTES_MAX: Final = 256 << 10
"""How many bytes of entries one commit may move out of old segments.

A large commit may move more (``MOVED_BYTES_DIVISOR``). The last moved entry may exceed the limit.
"""
MOVED_ENTRIES_MAX: Final = 256
"""How many entries one commit may move out of old segments. That takes about half a millisecond."""
MOVED_BYTES_DIVISOR: Final = 4
"""A commit may move entries of up to its own size divided by this, if that is more than ``MOVED_BYTES_MAX``."""
SEGMENTS_EMPTIED_MAX: Final = 8
"""How many old segments one commit may empty by moving their live entries. Matters when each segment has few."""

EntryId = tuple[ShardId, Index]


class Segments:
    """The segments of a log, in ascending order. Blocks are appended to the newest.

    Any thread may call ``read``, and the log thread may call ``seal`` while the main loop places blocks. The other
    methods are used by one thread at a time. Every method that writes may raise ``OSError``, and nothing may be written
    after that.
    """

    def __init__(self, directory: Path, identity: Identity, found: FoundLog) -> None:
        """Open the segments that ``read_log`` found, and repair what a crash left behind."""
        self._directory = directory
        self._identity = identity
        self._segments: dict[int, Segment] = {}
        self.held_bytes = 0
        """The total size of the segments on disk, without the spare."""
        self.spare = Spare(directory)
        self.latest_write_us = 0
        """How long the latest block took to become durable. The log sets it."""
        self._unneeded: list[int] = []
        """The segments without live entries, whose release the next block will record. Never includes the newest."""
        self._releasing: set[int] = set()
        """The segments whose release is recorded in a block in flight. They must not be deleted until it is durable."""
        self._unsealed: Segment | None = None
        """The segment before the newest while it lacks its final block (the seal); otherwise None."""
        self._reading = threading.Lock()
        """Held while a segment is read, and while a segment that readers can reach is closed or dropped."""
        self._recently_read: dict[int, None] = {}
        """The older segments that are open for reading, least recently read first; at most ``READ_OPEN_MAX``."""
        last_numbers = {one.number for one in found.segments[-2:]}
        try:
            for one in found.segments:
                segment = Segment(one.path, one.number, one.end, one.blocks)
                self._add(segment)
                if one.number not in last_numbers:
                    segment.close()
            self._newest = self._segments[found.segments[-1].number]
            self._newest.prepare()
            self._repair(found)
        except BaseException:
            self.close()
            raise
        self._find_unneeded(found.logs)

    def _add(self, segment: Segment) -> None:
        self._segments[segment.number] = segment
        self.held_bytes += segment.segment_bytes

    def _repair(self, found: FoundLog) -> None:
        """Make the disk match what recovery read: erase torn blocks, rewrite the last blocks, and delete leftovers.

        After a failed sync, the page cache still returns the data that was not written, and marks those pages clean.
        Startup evicts the files from the cache (``inspection``), but pages that another process has mapped stay. So the
        blocks that may never have reached the disk are written again. The previous segment is sealed if it was not yet.
        """
        newest = found.segments[-1]
        if newest.torn_end > newest.end:
            self._newest.clear(newest.torn_end)
        self._newest.write_again(0 if newest.blocks <= _FIRST_WRITE_BLOCKS else newest.rewrite_from)
        sync_directory(self._directory)
        before = found.segments[-2] if len(found.segments) > 1 else newest
        if before.number == newest.number - 1:
            segment = self._segments[before.number]
            if before.is_sealed:
                segment.write_again(before.rewrite_from)
            else:
                segment.seal(newest.number)
            segment.close()
        for leftover in found.leftovers:
            leftover.unlink()

    @staticmethod
    def create(directory: Path, identity: Identity) -> None:
        """Durably create the first segment of an empty log."""
        first = Segment.create(directory, 1, SEGMENT_BYTES_MIN)
        head = SegmentHead(identity.cluster_id, identity.host, first.segment_bytes, 0, ())
        first.append(_head_block(head, ShardLogs()))
        first.close()

    @property
    def has_unneeded(self) -> bool:
        """Whether the next block will release segments for deletion."""
        return bool(self._unneeded)

    def has_space(self, block: Block) -> bool:
        """Returns whether the block, with the ``RELEASE`` items that ``place`` adds, fits in the newest segment."""
        return block.block_bytes + _RELEASE_BYTES * len(self._unneeded) <= self._newest.free_bytes

    def place(self, block: Block, logs: ShardLogs) -> PlacedBlock:
        """Add a ``RELEASE`` item for each unneeded segment to the block, and assign the block's offset.

        If the block does not fit, a new segment is started, which is allowed only while no block is in flight. ``logs``
        must not include the block yet, because the new segment's head records their state before it. Once the block
        is durable, the caller must call ``Segment.mark_durable`` and ``release``.
        """
        has_space = self.has_space(block)
        for number in self._unneeded:
            block.add(ItemKind.RELEASE, shard_item(number))
        head = None
        if not has_space:
            assert not self._newest.in_flight, "all blocks must be durable before a new segment is started"
            self.seal()
            self._unsealed = self._newest
            head = self._begin(block.block_bytes, logs)
        placed = self._newest.place(block, tuple(self._unneeded), head)
        if self._unneeded:
            self._releasing.update(self._unneeded)
            self._unneeded = []
        return placed

    def write(self, placed: PlacedBlock, logs: ShardLogs) -> None:
        """Write a placed block, which is durable on return. No earlier block may be in flight."""
        placed.segment.write(placed)
        if placed.head is not None:
            # The newest segment is never deleted. The previous segment is no longer the newest, so check whether it is
            # needed.
            logs.has_freed = True

    @property
    def needs_seal(self) -> bool:
        """Whether the segment before the newest still lacks its seal."""
        return self._unsealed is not None

    def seal(self) -> None:
        """Seal the segment before the newest, if it is not sealed yet. This may run while blocks are in flight.

        The seal names the next segment, so until it is written, recovery would not notice that the newest segment is
        missing. That would take both a crash within these few milliseconds and a disk that loses a file, so commits do
        not wait for the seal.
        """
        unsealed = self._unsealed
        if unsealed is not None:
            unsealed.seal(self._newest.number)
            with self._reading:
                self._unsealed = None
                unsealed.close()

    def _begin(self, block_bytes: int, logs: ShardLogs) -> PlacedBlock:
        """Start a new segment that fits a block of ``block_bytes``.

        Returns its placed head block, which the caller must write together with that block.
        """
        head = SegmentHead(
            self._identity.cluster_id, self._identity.host, 0, self._newest.blocks, tuple(self._segments)
        )
        head_bytes = _head_block(head, logs).block_bytes
        wanted_bytes = max(logs.live_bytes // SEGMENT_BYTES_DIVISOR, SEGMENT_BYTES_MIN)
        bytes_min = head_bytes + block_bytes + SEAL_BYTES
        is_disk_slow = self.latest_write_us >= SLOW_WRITE_US
        if is_disk_slow:
            lasting_bytes = min(max(SLOW_SEGMENT_BLOCKS * block_bytes, SLOW_SEGMENT_BYTES_MIN), SEGMENT_BYTES_MAX)
            wanted_bytes, bytes_min = max(wanted_bytes, lasting_bytes), max(bytes_min, lasting_bytes // 2)
        segment_bytes = max(min(wanted_bytes, SEGMENT_BYTES_MAX), bytes_min)
        segment = Segment.following(self._directory, self._newest.number + 1, segment_bytes, bytes_min, self.spare)
        self._add(segment)
        segment.prepare()
        self.spare.begin(segment_bytes, segment_path(self._directory, segment.number + 1), is_disk_slow)
        self._newest = segment
        return segment.place(_head_block(attrs.evolve(head, segment_bytes=segment.segment_bytes), logs))

    def release(self, numbers: tuple[int, ...], logs: ShardLogs) -> list[Segment]:
        """Drop the segments that a durable block has released, and check whether more segments have become unneeded.

        Returns the dropped segments. The caller deletes their files.
        """
        with self._reading:
            released = [self._segments.pop(number) for number in numbers]
            for number in numbers:
                self._recently_read.pop(number, None)
            if self._unsealed in released:
                self._unsealed = None
        self._releasing.difference_update(numbers)
        for segment in released:
            self.held_bytes -= segment.segment_bytes
            logs.forget_segment(segment.number)
        if logs.has_freed:
            self._find_unneeded(logs)
        return released

    def _find_unneeded(self, logs: ShardLogs) -> None:
        logs.has_freed = False
        excluded = {*self._releasing, self._newest.number}
        self._unneeded = [number for number in self._segments if number not in excluded and not logs.is_needed(number)]

    def next_to_empty(self, live_bytes: int, emptied: list[int]) -> int | None:
        """Return the oldest segment whose live entries should be moved, or None if the log is small enough.

        Segments that are unneeded, released or in ``emptied`` are treated as deleted. The newest is never chosen.
        """
        bound_bytes = HELD_BYTES_FACTOR * live_bytes + HELD_BYTES_SPARE
        if self.held_bytes <= bound_bytes:
            return None
        excluded = {*self._unneeded, *self._releasing, *emptied}
        held_bytes = self.held_bytes - sum(self._segments[number].segment_bytes for number in excluded)
        candidates = self._segments.keys() - excluded - {self._newest.number}
        return min(candidates) if candidates and held_bytes > bound_bytes else None

    def may_be_emptied(self, number: int) -> bool:
        """Returns whether a segment exists, and is not already scheduled for deletion."""
        return number in self._segments and number not in self._unneeded and number not in self._releasing

    def read(self, number: int, offset: int, size: int) -> bytes:
        """Read ``size`` bytes at ``offset`` of segment ``number``. Raises ``OSError``."""
        with self._reading:
            segment = self._segments[number]
            if segment is not self._newest and segment is not self._unsealed:
                self._keep_open(number)
            return segment.read(offset, size)

    def _keep_open(self, number: int) -> None:
        """Mark an older segment as most recently read. At ``READ_OPEN_MAX``, close the least recently read one."""
        self._recently_read.pop(number, None)
        if len(self._recently_read) == READ_OPEN_MAX:
            least_recent = next(iter(self._recently_read))
            del self._recently_read[least_recent]
            self._segments[least_recent].close()
        self._recently_read[number] = None

    def path(self, number: int) -> Path:
        return self._segments[number].path

    def close(self) -> None:
        for segment in self._segments.values():
            segment.close()
        self._segments.clear()


def _head_block(head: SegmentHead, logs: ShardLogs) -> Block:
    block = Block()
    block.add(ItemKind.HEAD, encode_head(head))
    logs.add_head_items(block)
    return block


class Mover:
    """Moves live entries from old segments into new blocks, so that the old segments can be deleted.

    Call ``add_moves`` while a block is still empty, and ``finish_moves`` once that block is durable.
    """

    def __init__(self, logs: ShardLogs, segments: Segments) -> None:
        self._logs = logs
        self._segments = segments
        self._number = 0
        """The segment that is being emptied; 0 for none."""
        self._remaining: Iterator[EntryId] = iter(())
        """The live entries of that segment that have not been added to a block yet."""
        self._has_added = False
        """Whether entries were added to a block that is not known to be durable."""
        self._emptied: list[int] = []
        """The segments that have no live entries once the current block is durable."""

    @property
    def is_due(self) -> bool:
        """Whether the next commit must call ``add_moves``, because old segments are being emptied or should be."""
        if self._number or self._emptied:
            return True
        return self._segments.next_to_empty(self._logs.live_bytes, []) is not None

    def add_moves(self, block: Block, commit_bytes: int) -> None:
        """Add the next live entries of old segments to the block, within the limits for a commit of ``commit_bytes``.

        Moved entries must come first in the block, because its other items may truncate them. Raises ``StorageError``
        for a corrupt entry, and ``OSError``.
        """
        bytes_left = max(MOVED_BYTES_MAX, commit_bytes // MOVED_BYTES_DIVISOR)
        entries_left = MOVED_ENTRIES_MAX
        if self._has_added or self._emptied:
            # The previous block was never written, so its entries were not moved. Start the segment again.
            self._has_added = False
            self._emptied.clear()
            self._number = 0
        while bytes_left > 0 and entries_left > 0 and len(self._emptied) < SEGMENTS_EMPTIED_MAX and self._choose():
            found = next(self._remaining, None)
            if found is None:
                self._emptied.append(self._number)
                self._number = 0
            else:
                bytes_left -= self._add(block, *found)
                entries_left -= 1

    def _choose(self) -> bool:
        """Continue with the current segment, or choose the next one. Returns False if no segment needs emptying."""
        if self._number and self._segments.may_be_emptied(self._number):
            return True
        number = self._segments.next_to_empty(self._logs.live_bytes, self._emptied)
        if number is None:
            self._number = 0
            return False
        self._number = number
        self._remaining = self._logs.live_entries_in(number)
        return True

    def _add(self, block: Block, shard: ShardId, index: Index) -> int:
        """Read and verify an entry, and add it to the block as a moved entry. Returns its size."""
        log = self._logs.logs[shard]
        offset = index - log.base - 1
        encoded = self._segments.read(self._number, log.positions[offset] & OFFSET_MASK, log.sizes[offset])
        verify_entry(self._segments.path(self._number), shard, index, encoded)
        block.add(ItemKind.MOVED_ENTRY, encoded)
        self._has_added = True
        return len(encoded)

    def finish_moves(self) -> None:
        """Record that the block from ``add_moves`` is durable and applied.

        The segments whose last live entries it moved can then be released for deletion.
        """
        self._has_added = False
        for number in self._emptied:
            self._logs.forget_segment(number)
        self._emptied.clear()
