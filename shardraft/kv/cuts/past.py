"""What one replica's recent writes have replaced, so that reads can undo them. It is not replicated.

Recording reads nothing from the store. A key that was not in the active layer of the write buffer is recorded as
``MISSING``, because its former record stays below that layer until the next flush. That flush looks up the records that
reads are likely to want. The others are then unknown, which fails only a read that has to undo those very keys.

Plain writes cannot tear anything, so only an exact cut undoes them, and they are recorded only while one is in use.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from shardraft.kv.buffer import MISSING, Missing, WriteBuffer
from shardraft.kv.cuts.blocks import SAVED_HEAD, Block, Write, decode_blocks, encode_blocks
from shardraft.kv.cuts.cut import NO_LIMIT, ByName, Cut, raise_needs, write_by_name
from shardraft.kv.cuts.pins import Pin, Selection
from shardraft.kv.records import Record
from shardraft.kv.time_slice import TimeSlice
from shardraft.kv.transactions.encoding import Writer
from shardraft.kv.transactions.steps import LockPoint
from shardraft.kv.transactions.table import TransactionTable
from shardraft.types import Index, Revision

BLOCK_PARTS_MAX: Final = 16
BLOCK_KEYS_MAX: Final = 512
"""A block ends with the entry that reaches one of these. Each read examines the parts of two blocks."""
RECENT_KEYS: Final = 256
RECENT_BYTES_MAX: Final = 256 << 10
"""If time allows, a flush keeps this much of the newest writes, because a replica on another host may lag."""
SAVED_WRITES_MAX: Final = 4096
"""A flush saves no further block of a shard after this many writes, which take about 20 ms to encode."""


class PastMemory:
    """What the pasts of all replicas of a host share. ``host.cuts.memory`` enforces their budgets."""

    def __init__(self) -> None:
        self.added_bytes = 0
        """By how much the pasts and pins have grown since the budgets were last checked."""
        self.records_plain_writes = False
        self.needs: ByName = {}
        """The highest needs of all replicas. Whatever a cut covers of these, no shard has to check again."""
        self._last_raised: LockPoint = ()

    def raise_needs(self, lock_point: LockPoint) -> None:
        """The parts of a wide transaction share one lock point object, so only the first has to examine it."""
        if lock_point is not self._last_raised:
            raise_needs(self.needs, lock_point)
            self._last_raised = lock_point


class Past:
    """``below`` reads a record beneath the active layer of ``buffer``. Without ``memory``, nothing is recorded."""

    def __init__(
        self, index: Index, saved: bytes, table: TransactionTable, buffer: WriteBuffer,
        below: Callable[[bytes], Record | None], time_slice: TimeSlice, memory: PastMemory | None,
    ) -> None:  # fmt: skip
        self._table = table
        self._buffer = buffer
        self._below = below
        self._time_slice = time_slice
        self._memory = memory
        self.host_needs = table.needs if memory is None else memory.needs
        raise_needs(self.host_needs, tuple(table.needs.items()))
        self._encoded_needs: tuple[Index, bytes] | None = None
        """A cache for replies: the floor of a block, and the needs before it."""
        self.last_atomic = index
        """No atomic write is above this index."""
        self._last_recorded = index
        self._unrecorded = index
        """No write above this index has gone unrecorded."""
        self._last_plain: Index = 0
        """The index of the last plain write that was recorded. A flush saves no such write."""
        self._flushed = index
        """The records that are ``MISSING`` in the writes up to this index can no longer be looked up."""
        self._kept_above = NO_LIMIT
        """The next flush saves the writes above this index."""
        self._blocks: list[Block] = []
        """The oldest is first. Only the last may be empty."""
        # A forced recovery or a restore changes the index, and so invalidates what was saved.
        if saved and SAVED_HEAD.unpack_from(saved)[0] == index:
            _, self.last_atomic, self._unrecorded = SAVED_HEAD.unpack_from(saved)
            self._blocks = decode_blocks(saved)
        self.size_bytes = sum([block.size_bytes for block in self._blocks])
        self._begin_block()
        self.pins: dict[int, Pin] = {}
        """By the id of their read."""

    def _begin_block(self) -> Block:
        block = Block(self._last_recorded, self.last_atomic)
        self._blocks.append(block)
        return block

    def _grow(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if self._memory is not None:
            self._memory.added_bytes += size_bytes

    def frozen(self) -> Past:
        """Return a copy of a flushed past, which later writes and reads do not change."""
        copy = Past(self._flushed, b"", self._table, self._buffer, self._below, self._time_slice, None)
        copy.inherit(self)
        return copy

    def inherit(self, parent: Past) -> None:
        """Take over the writes and pins of the flushed shard from which this empty past's shard has split.

        The writes serve only cuts from before the split. The child's needs keep a new cut from hiding any of them.
        """
        blocks: list[Block] = []
        for block in parent._blocks:
            if block.writes:
                own = Block(block.floor, block.atomic_floor)
                own.writes, own.key_count, own.size_bytes = block.writes, block.key_count, block.size_bytes
                blocks.append(own)
                self._grow(own.size_bytes)
        self.last_atomic, self._last_recorded = parent.last_atomic, parent._last_recorded
        self._unrecorded, self._last_plain = parent._unrecorded, parent._last_plain
        self._blocks = [*blocks, Block(self._last_recorded, self.last_atomic)]
        self.pins = {read: pin.copy() for read, pin in parent.pins.items()}

    # Recording.

    def wants(self, index: Index, is_atomic: bool) -> bool:
        """Returns whether the write that the entry at ``index`` is about to make must be passed to ``record``."""
        memory = self._memory
        if memory is not None and (is_atomic or memory.records_plain_writes):
            return True
        self._unrecorded = index
        if is_atomic:
            self.last_atomic = self._blocks[0].atomic_floor = index
        return False

    def replaced_by(
        self, index: Index, revisions: tuple[Revision, Revision], keys: Sequence[bytes], is_atomic: bool
    ) -> Write:
        """Return the write of ``keys``, which must not be in the write buffer yet."""
        active = self._buffer.active_changes
        records: list[Record | Missing | None] = [active.get(key, MISSING) for key in keys]
        return Write(index, revisions, keys, records, is_atomic)

    def record(self, write: Write) -> None:
        """Remember ``write``. If it is a part, raise the needs to its lock point."""
        block = self._blocks[-1]
        is_full = block.key_count >= BLOCK_KEYS_MAX or len(block.parts) >= BLOCK_PARTS_MAX
        if is_full and write.index > self._last_recorded:
            block = self._begin_block()
        self._grow(block.add(write))
        needs, former_needs = self._table.needs, block.former_needs
        for name, index in write.lock_point:
            former = needs.get(name, 0)
            if index > former:
                former_needs.setdefault(name, former)
                needs[name] = index
        if write.lock_point and self._memory is not None:
            self._memory.raise_needs(write.lock_point)
        self._last_recorded = write.index
        if write.is_atomic:
            self.last_atomic = write.index
        else:
            self._last_plain = write.index

    def _blocks_above(self, index: Index) -> list[Block]:
        """Return the blocks that may have a write above ``index``."""
        first = len(self._blocks) - 1
        while first and self._blocks[first].floor > index:
            first -= 1
        return self._blocks[first:]

    def _look_up(self, block: Block, write: Write, position: int) -> Record | None:
        record = write.records[position] = self._below(write.keys[position])
        if record is not None:
            block.size_bytes += len(record)
            self._grow(len(record))
        return record

    # Cuts.

    def reaches(self, index: Index, is_exact: bool) -> bool:
        """Returns whether all writes above ``index`` that a read would have to undo are remembered."""
        oldest = self._blocks[0]
        return index >= (max(oldest.floor, self._unrecorded) if is_exact else oldest.atomic_floor)

    def is_unchanged_since(self, index: Index, is_exact: bool) -> bool:
        return index >= (max(self._last_recorded, self._unrecorded) if is_exact else self.last_atomic)

    def _first_recent_block(self) -> int:
        """Return the block from which reads examine each part.

        The needs before it are a little old, so that other replicas have most likely reached them.
        """
        last = len(self._blocks) - 1
        return last - 1 if last and self._blocks[last].writes else last

    def needs_before(self, position: int) -> ByName:
        """Return the needs of the parts before the block at ``position``. The caller must not change them."""
        needs = self._table.needs
        if position < len(self._blocks):
            needs = dict(needs)
            for block in reversed(self._blocks[position:]):
                needs.update(block.former_needs)
        return needs

    def _first_doubtful_block(self, cut: Cut, name: bytes, doubts: ByName) -> int:
        """Return the last position before which all atomic writes are certainly in ``cut``, or -1 if there is none.

        ``doubts`` is ``cut.unmet(host_needs)``. The position may be the end of the blocks.
        """
        needs, index, position = self._table.needs, cut.indexes[name], len(self._blocks)
        unmet: ByName = {}
        for other, covered in doubts.items():
            if needs.get(other, 0) > covered and needs[other] > cut.covered_need(other, name):
                unmet[other] = cut.covered_need(other, name)
        last_atomic = self.last_atomic
        while unmet or last_atomic > index:
            position -= 1
            if position < 0:
                break
            block = self._blocks[position]
            last_atomic = block.atomic_floor
            for other, former in block.former_needs.items():
                if former <= unmet.get(other, -1):
                    del unmet[other]
        return position

    def lower_cut(
        self, cut: Cut, name: bytes, wanted: Selection, doubts: ByName, outside: set[bytes]
    ) -> tuple[int, list[Write]] | None:
        """Lower this shard's index in ``cut`` to just before the first part on a wanted key that is not in.

        ``doubts`` is ``cut.unmet(host_needs)``, and ``outside`` has the names in ``host_needs`` that the cut lacks.
        Returns the position of a block before which all parts are in, and the later parts on wanted keys. Returns None
        if this replica has forgotten a part that may not be in.
        """
        blocks, first = self._blocks, self._first_doubtful_block(cut, name, doubts)
        if first < 0:
            return None
        # The newest needs spare examining parts, but could cost a round if another host has to meet them.
        if first == len(blocks) and (not self._table.lock_points or self._table.needs.keys().isdisjoint(outside)):
            return first, []
        first = min(first, self._first_recent_block())
        parts = [part for block in blocks[first:] for part in block.parts if wanted.has_any(part)]
        for part in parts:
            if part.index > cut.indexes[name]:
                break
            if not cut.has(part.transaction, part.lock_point):
                cut.limit(name, cut.ends[name], part.index - 1)
        return first, parts

    def encoded_needs_of(self, keys: Sequence[bytes]) -> bytes:
        """Return needs that cover all parts that have written ``keys``, as one or two results of ``write_by_name``."""
        first = self._first_recent_block()
        if self._encoded_needs is None or self._encoded_needs[0] != self._blocks[first].floor:
            self._encoded_needs = self._blocks[first].floor, _encode(self.needs_before(first))
        older = self._encoded_needs[1]
        if not self._blocks[-1].writes:
            return older
        wanted, needs = set(keys), ByName()
        for block in self._blocks[first:]:
            for part in block.parts:
                if not wanted.isdisjoint(part.keys):
                    raise_needs(needs, part.lock_point)
        return older + _encode(needs) if needs else older

    def add_pin(self, read: int, pin: Pin) -> None:
        self.pins[read] = pin
        if self._memory is not None:
            self._memory.added_bytes += pin.size_bytes

    def fold(self, pin: Pin) -> bool:
        """Bring ``pin`` up to date, or find that it is lost. Returns False if that must continue in a later turn."""
        if pin.is_lost or self.is_unchanged_since(pin.folded, pin.is_exact):
            return True
        pin.is_lost = not self.reaches(pin.folded, pin.is_exact)
        size_bytes, is_done = pin.size_bytes, True
        for block in self._blocks_above(pin.folded):
            if not pin.is_lost and not self._fold_block(pin, block):
                is_done = False
                break
        if is_done:
            pin.folded = max(pin.folded, self._last_recorded)
        if self._memory is not None:
            self._memory.added_bytes += pin.size_bytes - size_bytes
        return is_done

    def _fold_block(self, pin: Pin, block: Block) -> bool:
        """Returns False if the time slice has ended, after some progress."""
        folded = pin.folded
        for write in block.writes:
            if write.index <= folded or not pin.hides(write):
                continue
            for position, key in enumerate(write.keys):
                if not pin.lacks(key):
                    continue
                record = write.records[position]
                if not isinstance(record, Missing):
                    pin.add((key, record, write.revisions[0] + position))
                elif write.index <= self._flushed:
                    pin.is_lost = True
                    return True
                else:
                    pin.add((key, self._look_up(block, write, position), write.revisions[0] + position))
                    if self._time_slice.is_over:
                        return False
        if block.writes and block.writes[-1].index > folded:
            pin.folded = block.writes[-1].index
            return block is self._blocks[-1] or self._time_slice.count_read()
        return True

    def _fold_pins(self) -> bool:
        return all(self.fold(pin) for pin in self.pins.values())

    def shrink(self, bytes_max: int) -> bool:
        """Forget the oldest writes beyond ``bytes_max``. Returns False if the pins must first be folded further."""
        if self.size_bytes <= bytes_max:
            return True
        if not self._fold_pins():
            return False
        count = 0
        while self.size_bytes > bytes_max and self._blocks[count].writes:
            if count == len(self._blocks) - 1:
                self._begin_block()
            self.size_bytes -= self._blocks[count].size_bytes
            count += 1
        del self._blocks[:count]
        return True

    # Flushing.

    def prepare_flush(self, index: Index) -> bool:
        """Look up what the pins need, and all records above ``index`` or from the first unfinished transaction on.

        Returns False if that must continue in a later turn.
        """
        if not self._fold_pins():
            return False
        self._kept_above = index = min(index, self._before_unfinished_parts())
        for block in self._blocks_above(max(index, self._flushed)):
            for write in block.writes:
                if write.index > index and not self._look_up_all(block, write, len(write.keys)):
                    return False
        return True

    def saved_floor(self, cut: Cut, name: bytes, doubts: ByName) -> Index:
        """Return the index above which a flush must save the writes, so that a restarted replica can accept ``cut``.

        That is below the cut if the needs alone do not show that the parts up to the cut are all in.
        """
        first, index = self._first_doubtful_block(cut, name, doubts), cut.indexes[name]
        if first == len(self._blocks):
            return index
        return 0 if first < 0 else min(self._blocks[first].floor, index)

    def _before_unfinished_parts(self) -> Index:
        """Return the index before the first part whose transaction may still be held in a shard on another host."""
        index = NO_LIMIT
        for transaction in self._table.lock_points:
            index = min(index, self._table.receipts[transaction].part_indexes[1] - 1)
        return index

    def _look_up_all(self, block: Block, write: Write, count: int) -> bool:
        """Look up the first ``count`` records of an unflushed atomic write. Returns False if the time ran out."""
        if write.is_atomic and write.index > self._flushed:
            for position in range(min(count, len(write.keys))):
                if write.records[position] is MISSING:
                    self._look_up(block, write, position)
                    if self._time_slice.is_over:
                        return False
        return True

    def _keep_recent(self) -> None:
        """Look up the newest records, and lower ``_kept_above`` to include them."""
        keys_left, bytes_left = RECENT_KEYS, RECENT_BYTES_MAX
        for block in reversed(self._blocks):
            for write in reversed(block.writes):
                if write.index <= self._flushed or keys_left <= 0 or self._time_slice.is_over:
                    return
                self._look_up_all(block, write, keys_left)
                keys_left, bytes_left = keys_left - len(write.keys), bytes_left - write.size_bytes
                if bytes_left < 0:
                    return
                self._kept_above = min(self._kept_above, write.index - 1)

    def begin_flush(self, index: Index) -> bytes:
        """Return what the state at ``index`` saves. Call this just before the buffer's active layer is frozen."""
        saved: list[Block] = []
        if self._table.needs:  # Otherwise no new cut is ever below the applied index.
            self._keep_recent()
            writes = 0
            for block in reversed(self._blocks):
                if block.writes and (block.writes[-1].index <= self._kept_above or writes >= SAVED_WRITES_MAX):
                    break
                writes += len(block.writes)
                saved += [block] if block.writes else []
        self._flushed, self._kept_above = index, NO_LIMIT
        if self._blocks[-1].writes:
            self._begin_block()
        return self.saved_head(index) + encode_blocks(saved[::-1])

    def saved_head(self, index: Index) -> bytes:
        head: bytes = SAVED_HEAD.pack(index, self.last_atomic, max(self._unrecorded, self._last_plain))
        return head


def _encode(needs: ByName) -> bytes:
    writer = Writer()
    write_by_name(writer, needs)
    return writer.finish()
