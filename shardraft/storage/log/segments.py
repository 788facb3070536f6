"""The segments of a log: which there are, where the next block goes, and which are needed no more."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import attrs

from shardraft.storage.directory import sync_directory
from shardraft.storage.log.blocks import ITEM_HEADER_BYTES, SEAL_BYTES, Block, ItemKind
from shardraft.storage.log.segment import PlacedBlock, Segment, Spare, segment_path
from shardraft.storage.log.shard_logs import OFFSET_MASK, ShardLogs, shard_item
from shardraft.storage.log.start import FoundLog, SegmentHead, encode_head, verify_entry
from shardraft.types import Identity, Index, ShardId

SEGMENT_BYTES_MIN: Final = 1 << 20
SEGMENT_BYTES_MAX: Final = 64 << 20
"""A block that is larger gets a segment of its own size."""
SEGMENT_SHARE_OF_LOG: Final = 8
"""A segment has so much of the bytes of all entries, within its bounds: a small log stays small on the disk."""
HELD_BYTES_OF_LIVE: Final = 2
"""Segments may hold so many times the bytes of all entries, and ``HELD_BYTES_SPARE``, before entries are moved."""
HELD_BYTES_SPARE: Final = 8 << 20
READ_OPEN_MAX: Final = 8
"""Segments behind the newest that are open at a time, since somebody reads what lies there: a log has hundreds, and a
host that runs out of open files ends."""
_GONE_BYTES: Final = ITEM_HEADER_BYTES + 4
_BLOCKS_OF_A_BEGINNING: Final = 2
"""A segment's head and the block for which it was begun are written together."""

MOVED_BYTES_MAX: Final = 256 << 10
"""Entries that one commit moves, bytes, and one entry more, or a quarter of the commit if that is more."""
MOVED_ENTRIES_MAX: Final = 256
"""Entries that one commit moves: about half a millisecond of work."""
SHARE_OF_A_COMMIT: Final = 4
SEGMENTS_EMPTIED_MAX: Final = 8
"""Segments that one commit may finish, where little is left in each."""

Left = tuple[ShardId, Index]


class Segments:
    """The segments, ascending; blocks go to the last.

    All of it but ``read`` belongs to one thread at a time. Every method that writes raises ``OSError``, after which
    nothing more may be written.
    """

    def __init__(self, directory: Path, identity: Identity, found: FoundLog) -> None:
        """Open what a start found, and clear away what a crash left."""
        self._directory = directory
        self._identity = identity
        self._segments: dict[int, Segment] = {}
        self.held_bytes = 0
        """What the segments take on the disk."""
        self.spare = Spare(directory)
        self._unneeded: list[int] = []
        """What the next block may call gone."""
        self._called_gone: set[int] = set()
        """What blocks that are under way call gone."""
        self._unsealed: Segment | None = None
        """The one before the newest, as long as it does not say that it ends."""
        self._reading = threading.Lock()
        """Held while a segment is read, and while one that may be read is closed."""
        self._read_lately: dict[int, None] = {}
        """Those behind the newest that are open, the one that was read last at the end."""
        last_numbers = {one.number for one in found.segments[-2:]}
        try:
            for one in found.segments:
                segment = Segment(one.path, one.number, one.end, one.blocks)
                self._add(segment)
                if one.number not in last_numbers:
                    segment.close()
            self._newest = self._segments[found.segments[-1].number]
            self._newest.prepare()
            self._clear_away(found)
        except BaseException:
            self.close()
            raise
        self._find_unneeded(found.logs)

    def _add(self, segment: Segment) -> None:
        self._segments[segment.number] = segment
        self.held_bytes += segment.segment_bytes

    def _clear_away(self, found: FoundLog) -> None:
        """Make sure that what was read is on the disk, and nothing else.

        After a sync that failed the kernel shows what it could not write, and calls it clean. A start has it forget
        that (``inspection``), but it keeps what another process maps. So what was written last is written again.
        """
        newest = found.segments[-1]
        if newest.torn_end > newest.end:
            self._newest.clear(newest.torn_end)
        self._newest.write_again(0 if newest.blocks <= _BLOCKS_OF_A_BEGINNING else newest.last_begin)
        sync_directory(self._directory)
        before = found.segments[-2] if len(found.segments) > 1 else newest
        if before.number == newest.number - 1:
            segment = self._segments[before.number]
            if before.is_sealed:
                segment.write_again(before.last_begin)
            else:
                segment.seal(newest.number)
            segment.close()
        for leftover in found.leftovers:
            leftover.unlink()

    @staticmethod
    def create(directory: Path, identity: Identity) -> None:
        """Make the first segment of a log that has nothing in it."""
        first = Segment.create(directory, 1, SEGMENT_BYTES_MIN)
        head = SegmentHead(identity.cluster_id, identity.host, first.segment_bytes, 0, ())
        first.append(_head_block(head, ShardLogs()))
        first.close()

    @property
    def has_unneeded(self) -> bool:
        """Whether the next block will let segments be deleted."""
        return bool(self._unneeded)

    def has_room(self, block: Block) -> bool:
        """Whether the newest segment has room for a block, so that ``place`` makes none."""
        return block.block_bytes + _GONE_BYTES * len(self._unneeded) <= self._newest.free_bytes

    def place(self, block: Block, logs: ShardLogs) -> PlacedBlock:
        """Give a block the next place, in a new segment when the newest has no room; ``landed`` when it is durable.

        ``logs`` are as they are without the block: a new segment begins with them. A new one is made only
        while no block is under way.
        """
        has_room = self.has_room(block)
        for number in self._unneeded:
            block.add(ItemKind.GONE, shard_item(number))
        head = None
        if not has_room:
            assert not self._newest.in_flight, "what a new segment begins with is durable"
            self.seal()
            self._unsealed = self._newest
            head = self._begin(block.block_bytes, logs)
        placed = self._newest.place(block, tuple(self._unneeded), head)
        self._called_gone.update(self._unneeded)
        self._unneeded = []
        return placed

    def write(self, placed: PlacedBlock, logs: ShardLogs) -> None:
        """Write a block that was placed and that has no other under way before it; it is durable on return."""
        placed.segment.write(placed)
        if placed.head is not None:
            logs.has_freed = True  # Nothing but the newest segment may be kept although nothing needs it.

    @property
    def is_to_be_sealed(self) -> bool:
        """Whether ``seal`` has something to do."""
        return self._unsealed is not None

    def seal(self) -> None:
        """Have the segment before the newest say that it ends, and where the log goes on.

        It may run beside blocks that are under way. Until then a start would not notice that the newest is missing,
        which takes a crash in these milliseconds and a disk that loses a file; so no commit waits for it.
        """
        unsealed = self._unsealed
        if unsealed is not None:
            unsealed.seal(self._newest.number)
            with self._reading:
                self._unsealed = None
                unsealed.close()

    def _begin(self, block_bytes: int, logs: ShardLogs) -> PlacedBlock:
        """Go on in a new segment; its head, which is to be written with the block for which it is made."""
        head = SegmentHead(
            self._identity.cluster_id, self._identity.host, 0, self._newest.blocks, tuple(self._segments)
        )
        head_bytes = _head_block(head, logs).block_bytes
        wanted_bytes = max(logs.live_bytes // SEGMENT_SHARE_OF_LOG, SEGMENT_BYTES_MIN)
        bytes_min = head_bytes + block_bytes + SEAL_BYTES
        segment_bytes = max(min(wanted_bytes, SEGMENT_BYTES_MAX), bytes_min)
        segment = Segment.following(self._directory, self._newest.number + 1, segment_bytes, bytes_min, self.spare)
        self._add(segment)
        segment.prepare()
        self.spare.begin(segment_bytes, segment_path(self._directory, segment.number + 1))
        self._newest = segment
        return segment.place(_head_block(attrs.evolve(head, segment_bytes=segment.segment_bytes), logs))

    def landed(self, placed: PlacedBlock, logs: ShardLogs) -> list[Segment]:
        """A block is durable, and so are those that were placed before it. The segments that may be removed.

        They are what it called gone; and this sees which ones the next may call so.
        """
        placed.segment.landed(placed)
        with self._reading:
            gone = [self._segments.pop(number) for number in placed.gone]
            for number in placed.gone:
                self._read_lately.pop(number, None)
            if self._unsealed in gone:
                self._unsealed = None
        self._called_gone.difference_update(placed.gone)
        for segment in gone:
            self.held_bytes -= segment.segment_bytes
            logs.forget_segment(segment.number)
        if logs.has_freed:
            self._find_unneeded(logs)
        return gone

    def _find_unneeded(self, logs: ShardLogs) -> None:
        logs.has_freed = False
        passing = {*self._called_gone, self._newest.number}
        self._unneeded = [number for number in self._segments if number not in passing and not logs.is_needed(number)]

    def to_be_emptied(self, live_bytes: int, emptied: list[int]) -> int | None:
        """The oldest segment whose entries are to be moved, when segments hold too much; not one of ``emptied``."""
        bound_bytes = HELD_BYTES_OF_LIVE * live_bytes + HELD_BYTES_SPARE
        if self.held_bytes <= bound_bytes:
            return None
        passing = {*self._unneeded, *self._called_gone, *emptied}
        held_bytes = self.held_bytes - sum(self._segments[number].segment_bytes for number in passing)
        candidates = self._segments.keys() - passing - {self._newest.number}
        return min(candidates) if candidates and held_bytes > bound_bytes else None

    def may_be_emptied(self, number: int) -> bool:
        """Whether a segment is there and still needed."""
        return number in self._segments and number not in self._unneeded and number not in self._called_gone

    def read(self, number: int, offset: int, size: int) -> bytes:
        """What lies there. Raises ``OSError``."""
        with self._reading:
            segment = self._segments[number]
            if segment is not self._newest and segment is not self._unsealed:
                self._keep_open(number)
            return segment.read(offset, size)

    def _keep_open(self, number: int) -> None:
        """A segment behind the newest is about to be read: close the one whose last read is the longest ago."""
        self._read_lately.pop(number, None)
        if len(self._read_lately) == READ_OPEN_MAX:
            longest_ago = next(iter(self._read_lately))
            del self._read_lately[longest_ago]
            self._segments[longest_ago].close()
        self._read_lately[number] = None

    def path(self, number: int) -> Path:
        return self._segments[number].path

    def close(self) -> None:
        for segment in self._segments.values():
            segment.close()
        self._segments.clear()


def _head_block(head: SegmentHead, logs: ShardLogs) -> Block:
    block = Block()
    block.add(ItemKind.HEAD, encode_head(head))
    logs.add_standing(block)
    return block


class Mover:
    """Where moving stands. ``add_moves`` before anything else is in a block, ``moved`` when the block is durable."""

    def __init__(self, logs: ShardLogs, segments: Segments) -> None:
        self._logs = logs
        self._segments = segments
        self._number = 0
        """The segment that is being emptied; 0 for none."""
        self._left: Iterator[Left] = iter(())
        self._has_added = False
        self._emptied: list[int] = []

    @property
    def is_due(self) -> bool:
        """Whether the next commit has something to move."""
        if self._number or self._emptied:
            return True
        return self._segments.to_be_emptied(self._logs.live_bytes, []) is not None

    def add_moves(self, block: Block, commit_bytes: int) -> None:
        """Add the next entries of the segments that are to be emptied, if any are, for a commit of that size.

        They come first, since what the block says besides may truncate them. Raises ``StorageError`` for a damaged
        one, and ``OSError``.
        """
        bytes_left = max(MOVED_BYTES_MAX, commit_bytes // SHARE_OF_A_COMMIT)
        entries_left = MOVED_ENTRIES_MAX
        if self._has_added or self._emptied:
            # The block before was never written: begin this segment again.
            self._has_added = False
            self._emptied.clear()
            self._number = 0
        while bytes_left > 0 and entries_left > 0 and len(self._emptied) < SEGMENTS_EMPTIED_MAX and self._choose():
            found = next(self._left, None)
            if found is None:
                self._emptied.append(self._number)
                self._number = 0
            else:
                bytes_left -= self._add(block, *found)
                entries_left -= 1

    def _choose(self) -> bool:
        """Go on with a segment, or choose the next; False when none is to be emptied."""
        if self._number and self._segments.may_be_emptied(self._number):
            return True
        number = self._segments.to_be_emptied(self._logs.live_bytes, self._emptied)
        if number is None:
            self._number = 0
            return False
        self._number = number
        self._left = self._logs.left_in(number)
        return True

    def _add(self, block: Block, shard: ShardId, index: Index) -> int:
        """Add an entry; its bytes."""
        log = self._logs.logs[shard]
        offset = index - log.base - 1
        encoded = self._segments.read(self._number, log.positions[offset] & OFFSET_MASK, log.sizes[offset])
        verify_entry(self._segments.path(self._number), shard, index, encoded)
        block.add(ItemKind.MOVED_ENTRY, encoded)
        self._has_added = True
        return len(encoded)

    def moved(self) -> None:
        """What was added is durable and took effect."""
        self._has_added = False
        for number in self._emptied:
            self._logs.forget_segment(number)
        self._emptied.clear()
