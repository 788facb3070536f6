"""The in-memory index of the log: each shard's base and hard state, and the location of each of its entries.

``ShardLogs.apply_block`` defines the effect of a block. Commits and recovery both use it, so the index always equals
what recovery would rebuild from the same blocks. Most blocks contain only entries and hard states. For those a commit
uses ``ShardLogs.apply_appends``, which has the same effect and does not parse the block.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.raft.entry import HEADER as ENTRY_HEADER
from shardraft.raft.ready import HardState, LogSummary, LogWrite
from shardraft.storage.inspection import REPLACE_HOST
from shardraft.storage.layout import decode_base, encode_base
from shardraft.storage.log.blocks import ITEM_HEADER_BYTES, Block, ItemKind, items
from shardraft.types import Index, ShardId, Term

SEGMENT_SHIFT: Final = 32
"""A *position* locates an encoded entry: ``segment number << SEGMENT_SHIFT | offset in the segment``."""
OFFSET_MASK: Final = (1 << SEGMENT_SHIFT) - 1

_SHARD: Final = struct.Struct("<I")
_TRUNCATION: Final = struct.Struct("<IQ")
_BOUNDS: Final = struct.Struct("<IQ")
_HARD_STATE_ITEM: Final = struct.Struct("<IIQQ")

_SEGMENT_KINDS: Final = frozenset({ItemKind.HEAD, ItemKind.RELEASE, ItemKind.SEAL})
_SHARD_KINDS: Final = frozenset({ItemKind.TRUNCATION, ItemKind.BASE, ItemKind.RESET, ItemKind.REMOVAL, ItemKind.BOUNDS})

shard_item = _SHARD.pack
truncation_item = _TRUNCATION.pack


def base_item(shard: ShardId, index: Index, term: Term) -> bytes:
    """Encode the content of a ``BASE`` or ``RESET`` item."""
    return _SHARD.pack(shard) + encode_base(index, term)


def hard_state_item(shard: ShardId, hard_state: HardState) -> bytes:
    return _HARD_STATE_ITEM.pack(shard, hard_state.voted_for, hard_state.current_term, hard_state.commit_index)


class ShardLog:
    """One shard's log: the entries from ``base + 1`` to ``last``.

    ``positions``, ``sizes`` and ``terms`` have the same length, and entry ``index`` is at ``index - base - 1`` in each.
    """

    __slots__ = ("base", "base_term", "hard_state", "live_bytes", "positions", "sizes", "terms")

    def __init__(self) -> None:
        self.base: Index = 0
        """The index of the last compacted entry; 0 if there is none."""
        self.base_term: Term = 0
        self.live_bytes = 0
        """The encoded size of all entries: the sum of ``sizes``."""
        self.hard_state = HardState()
        self.positions = array("Q")
        """Where each entry is stored (see ``SEGMENT_SHIFT``).

        0 means unknown, and occurs only during recovery, which reads a moved entry later than the entries that follow
        it.
        """
        self.sizes = array("I")
        self.terms = array("Q")

    @property
    def last(self) -> Index:
        return self.base + len(self.positions)

    def append(self, position: int, size: int, term: Term) -> None:
        self.positions.append(position)
        self.sizes.append(size)
        self.terms.append(term)
        self.live_bytes += size

    def move(self, index: Index, position: int, size: int, term: Term) -> None:
        offset = index - self.base - 1
        if 0 <= offset < len(self.positions):
            self.live_bytes += size - self.sizes[offset]
            self.positions[offset], self.sizes[offset], self.terms[offset] = position, size, term

    def truncate(self, index: Index) -> None:
        kept = max(0, index - self.base - 1)
        self.live_bytes -= sum(self.sizes[kept:])
        del self.positions[kept:], self.sizes[kept:], self.terms[kept:]

    def compact(self, index: Index, term: Term) -> None:
        dropped = index - self.base
        if dropped <= 0:
            return
        self.live_bytes -= sum(self.sizes[:dropped])
        # Slice into new arrays, because an array that is shortened in place keeps its memory.
        self.positions, self.sizes, self.terms = self.positions[dropped:], self.sizes[dropped:], self.terms[dropped:]
        self.base, self.base_term = index, term

    def reset(self, index: Index, term: Term) -> None:
        self.truncate(0)
        self.base, self.base_term = index, term

    def set_bounds(self, index: Index, term: Term, last: Index) -> None:
        """Apply a ``BOUNDS`` item of a segment's head: the base is (``index``, ``term``), and the log ends at ``last``.

        Entries in that range that recovery has not read yet get 0 in ``positions``, which means that their location on
        disk is unknown.
        """
        if index < self.base:
            self.reset(index, term)
        self.compact(index, term)
        self.base_term = term
        self.truncate(last + 1)
        for column in (self.positions, self.sizes, self.terms):
            column.frombytes(bytes(column.itemsize * (last - index - len(column))))

    def is_stored_in(self, index: Index, segment: int) -> bool:
        """Returns whether the log has an entry at ``index`` that is stored in ``segment``."""
        offset = index - self.base - 1
        return 0 <= offset < len(self.positions) and self.positions[offset] >> SEGMENT_SHIFT == segment

    def summary(self) -> LogSummary:
        return LogSummary(self.base + 1, self.base_term, tuple(self.terms), tuple(self.sizes))


@attrs.define(slots=True)
class _Range:
    """The entries ``first`` to ``last`` of ``shard`` were written to ``segment``."""

    segment: int
    shard: ShardId
    first: Index
    last: Index


class ShardLogs:
    """The logs of all shards of a host, and the index ranges that were written to each segment."""

    def __init__(self) -> None:
        self.logs: dict[ShardId, ShardLog] = {}
        self.live_bytes = 0
        """The encoded size of the entries of all shards."""
        self.has_freed = False
        """Whether a segment may have become unneeded since ``Segments`` last checked. ``Segments`` clears it."""
        self._ranges: dict[int, list[_Range]] = {}
        """For each segment, the ranges of the indexes that were written there.

        They cover every live entry in the segment, and may also cover entries that were dropped or moved since.
        """
        self._latest_ranges: dict[ShardId, _Range] = {}
        """For each shard, the range that its next entries extend if they go to the same segment."""
        self._needed_by: dict[int, _Range] = {}
        """For each segment, the range that needed it at the last check. ``is_needed`` tries that range first."""

    def last(self, shard: ShardId) -> Index:
        log = self.logs.get(shard)
        return 0 if log is None else log.last

    def apply_block(self, segment: int, begin: int, body: bytes) -> None:
        """Apply the items of a block whose body starts at offset ``begin`` of ``segment``.

        Raises ``StorageError`` for an entry that does not follow its shard's last entry, or an item of unknown kind.
        """
        for kind, start, end in items(body):
            if kind == ItemKind.ENTRY:
                self._apply_entry(segment, begin + start, body, start, end)
            elif kind == ItemKind.HARD_STATE:
                shard, voted_for, current_term, commit_index = _HARD_STATE_ITEM.unpack_from(body, start)
                self._log(shard).hard_state = HardState(current_term, voted_for, commit_index)
            else:
                self._apply_other(kind, segment, begin, body, start, end)

    def apply_appends(self, segment: int, begin: int, writes: Sequence[LogWrite]) -> None:
        """Like ``apply_block``, for a block with only the entries of ``writes``, in order, and then their hard
        states.
        """
        position = segment << SEGMENT_SHIFT | begin
        for write in writes:
            if write.hard_state is not None:
                self._log(write.shard).hard_state = write.hard_state
            if not write.entries:
                continue
            log = self._log(write.shard)
            before_bytes = log.live_bytes
            for entry in write.entries:
                size = len(entry.encoded)
                log.append(position + ITEM_HEADER_BYTES, size, entry.term)
                position += ITEM_HEADER_BYTES + size
            self.live_bytes += log.live_bytes - before_bytes
            self._record_range(segment, write.shard, write.entries[0].index, write.entries[-1].index)

    def _apply_entry(self, segment: int, offset: int, body: bytes, start: int, end: int) -> None:
        _, _, _, _, shard, _, index, term, _ = ENTRY_HEADER.unpack_from(body, start)
        log = self._log(shard)
        if index != log.last + 1:
            raise StorageError(f"the entry of shard {shard} at {index} does not follow {log.last}: {REPLACE_HOST}")
        log.append(segment << SEGMENT_SHIFT | offset, end - start, term)
        self.live_bytes += end - start
        self._record_range(segment, shard, index, index)

    def _apply_moved(self, segment: int, offset: int, body: bytes, start: int, end: int) -> None:
        _, _, _, _, shard, _, index, term, _ = ENTRY_HEADER.unpack_from(body, start)
        log = self._log(shard)
        before_bytes = log.live_bytes
        log.move(index, segment << SEGMENT_SHIFT | offset, end - start, term)
        self.live_bytes += log.live_bytes - before_bytes
        self._record_range(segment, shard, index, index)

    def _apply_other(self, kind: int, segment: int, begin: int, body: bytes, start: int, end: int) -> None:
        if kind in _SEGMENT_KINDS:
            return  # These item kinds describe segments and not shards; ``log.start`` handles them.
        if kind == ItemKind.MOVED_ENTRY:
            self._apply_moved(segment, begin + start, body, start, end)
        elif kind in _SHARD_KINDS:
            self._apply_shard_item(kind, body, start, end)
        else:
            raise StorageError(f"an item has kind {kind}: start the newer version that wrote it")
        self.has_freed = True

    def _apply_shard_item(self, kind: int, body: bytes, start: int, end: int) -> None:
        shard = _SHARD.unpack_from(body, start)[0]
        log = self._log(shard)
        before_bytes = log.live_bytes
        if kind == ItemKind.TRUNCATION:
            log.truncate(_TRUNCATION.unpack_from(body, start)[1])
        elif kind == ItemKind.BASE:
            log.compact(*decode_base(body[start + _SHARD.size : end]))
        elif kind == ItemKind.RESET:
            log.reset(*decode_base(body[start + _SHARD.size : end]))
        elif kind == ItemKind.REMOVAL:
            log.truncate(0)
            del self.logs[shard]
        else:
            last = _BOUNDS.unpack_from(body, start)[1]
            log.set_bounds(*decode_base(body[start + _BOUNDS.size : end]), last)
        self.live_bytes += log.live_bytes - before_bytes

    def _log(self, shard: ShardId) -> ShardLog:
        log = self.logs.get(shard)
        if log is None:
            log = self.logs[shard] = ShardLog()
        return log

    def retain_only(self, shards: set[ShardId]) -> None:
        """Drop all logs except those of ``shards``, the shards that a segment's head lists.

        The others were removed, and the segment with their ``REMOVAL`` item has been deleted.
        """
        for shard in self.logs.keys() - shards:
            self.live_bytes -= self.logs.pop(shard).live_bytes

    def add_head_items(self, block: Block) -> None:
        """Add the bounds and the hard state of every shard to the head block of a new segment."""
        for shard, log in sorted(self.logs.items()):
            bounds = _BOUNDS.pack(shard, log.last) + encode_base(log.base, log.base_term)
            block.add(ItemKind.BOUNDS, bounds)
            block.add(ItemKind.HARD_STATE, hard_state_item(shard, log.hard_state))

    # Which segments are needed

    def _record_range(self, segment: int, shard: ShardId, first: Index, last: Index) -> None:
        """Record that the entries ``first`` to ``last`` of ``shard`` were written to ``segment``."""
        latest = self._latest_ranges.get(shard)
        if latest is not None and latest.segment == segment and latest.last + 1 == first:
            latest.last = last
        else:
            added = self._latest_ranges[shard] = _Range(segment, shard, first, last)
            self._ranges.setdefault(segment, []).append(added)

    def rebuild_ranges(self) -> None:
        """Rebuild ``_ranges``, the index ranges that each segment stores, from the live entries after recovery.

        The blocks that recovery applied also recorded ranges for entries that were later dropped or moved.
        """
        self._ranges.clear()
        self._latest_ranges.clear()
        self._needed_by.clear()
        for shard, log in sorted(self.logs.items()):
            for index, position in enumerate(log.positions, log.base + 1):
                self._record_range(position >> SEGMENT_SHIFT, shard, index, index)

    def is_needed(self, segment: int) -> bool:
        """Returns whether ``segment`` may contain a live entry.

        The answer is conservative: a truncated or moved entry still counts until its shard's base reaches its index, or
        ``forget_segment`` is called.
        """
        needing = self._needed_by.get(segment)
        if needing is not None and self._may_be_live(needing):
            return True
        for written in self._ranges.get(segment, []):
            if self._may_be_live(written):
                self._needed_by[segment] = written
                return True
        return False

    def _may_be_live(self, written: _Range) -> bool:
        log = self.logs.get(written.shard)
        return log is not None and written.last > log.base

    def live_entries_in(self, segment: int) -> Iterator[tuple[ShardId, Index]]:
        """Yield the shard and index of each live entry in ``segment``. Blocks may be applied during the iteration."""
        for written in list(self._ranges.get(segment, [])):
            for index in range(written.first, written.last + 1):
                log = self.logs.get(written.shard)
                if log is None:
                    break
                if log.is_stored_in(index, segment):
                    yield written.shard, index

    def forget_segment(self, segment: int) -> None:
        """Drop the ranges of a segment that has no live entries, so that ``is_needed`` returns False for it."""
        for written in self._ranges.pop(segment, []):
            if self._latest_ranges.get(written.shard) is written:
                del self._latest_ranges[written.shard]
        self._needed_by.pop(segment, None)
        self.has_freed = True


def bytes_of(batch: LogBatch) -> int:
    """Return the encoded size of a batch's entries."""
    size = 0
    for write in batch.writes:
        for entry in write.entries:
            size += len(entry.encoded)
    return size


def add_batches(block: Block, logs: ShardLogs, batches: Sequence[LogBatch]) -> bool:
    """Add the items of one commit's batches to the block. Asserts that they are consistent with ``logs`` and each
    other.

    Returns whether the items are only entries and hard states, in which case ``ShardLogs.apply_appends`` may be used.
    """
    builder = _BlockBuilder(block, logs)
    for batch in batches:
        builder.add(batch)
    builder.end()
    return builder.only_appends


class _BlockBuilder:
    """Turns batches into the items of a block, without changing the in-memory index."""

    def __init__(self, block: Block, logs: ShardLogs) -> None:
        self._block = block
        self._logs = logs
        self.only_appends = True
        self._lasts: dict[ShardId, Index] = {}
        """The last index of each shard after the items added so far; only for shards that they append to or
        truncate.
        """
        self._hard_states: dict[ShardId, HardState] = {}

    def add(self, batch: LogBatch) -> None:
        for write in batch.writes:
            if write.truncate_from is not None:
                self._truncate(write.shard, write.truncate_from)
            if write.entries:
                self._append(write)
            if write.hard_state is not None:
                self._hard_states[write.shard] = write.hard_state
        for shard, index, term in batch.compactions:
            self._compact(shard, index, term)

    def end(self) -> None:
        """Add the latest hard state of each shard. Earlier ones in the same block are not written."""
        for shard, hard_state in self._hard_states.items():
            self._block.add(ItemKind.HARD_STATE, hard_state_item(shard, hard_state))

    def _append(self, write: LogWrite) -> None:
        index = self._last(write.shard)
        for entry in write.entries:
            index += 1
            assert entry.index == index, "appended entries must follow the log without a gap"
            self._block.add(ItemKind.ENTRY, entry.encoded)
        self._lasts[write.shard] = index

    def _truncate(self, shard: ShardId, index: Index) -> None:
        assert self._base(shard) < index, "compacted entries are committed, and must not be truncated"
        self._block.add(ItemKind.TRUNCATION, truncation_item(shard, index))
        self.only_appends = False
        self._lasts[shard] = min(self._last(shard), index - 1)

    def _compact(self, shard: ShardId, index: Index, term: Term) -> None:
        if index > self._base(shard):
            assert index <= self._last(shard), "compaction must not pass the end of the log"
            self._block.add(ItemKind.BASE, base_item(shard, index, term))
            self.only_appends = False

    def _base(self, shard: ShardId) -> Index:
        log = self._logs.logs.get(shard)
        return 0 if log is None else log.base

    def _last(self, shard: ShardId) -> Index:
        last = self._lasts.get(shard)
        return self._logs.last(shard) if last is None else last
