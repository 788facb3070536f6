"""The writes that a past remembers, in blocks, and the form in which a flush saves them."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from shardraft.kv.buffer import MISSING, Missing
from shardraft.kv.cuts.cut import ByName, read_by_name, write_by_name
from shardraft.kv.records import Record
from shardraft.kv.transactions.encoding import Reader, Writer
from shardraft.kv.transactions.steps import LockPoint, TransactionId, read_lock_point, write_lock_point
from shardraft.types import Index, Revision

NO_TRANSACTION: Final[TransactionId] = (0, 0)
WRITE_BYTES: Final = 400
KEY_BYTES: Final = 96
ELEMENT_BYTES: Final = 160
"""The approximate memory overhead of one remembered write, of each of its keys, and of each element of its lock point.

The last includes the element's entry in ``Block.former_needs``.
"""
SAVED_HEAD: Final = struct.Struct("<QQQ")
"""The start of a saved past, which is valid on its own.

It has the applied index, the index of the last atomic write, and an index above which no write is plain or unrecorded.
"""
_ABSENT: Final = b"a"
_UNKNOWN: Final = b"u"
"""These replace a record in a saved past. A record is always longer."""


class Write:
    """The keys that one batch, part or expiry has changed, and the records that they had before."""

    __slots__ = ("entry_revision", "index", "is_atomic", "keys", "lock_point", "records", "revisions", "transaction")

    def __init__(
        self, index: Index, revisions: tuple[Revision, Revision], keys: Sequence[bytes],
        records: list[Record | Missing | None], is_atomic: bool,
    ) -> None:  # fmt: skip
        self.index = index
        self.revisions = revisions
        """The first and the last revision of its operations."""
        self.keys = keys
        self.records = records
        """None for a key that was absent, and ``MISSING`` for one whose record has not been looked up."""
        self.is_atomic = is_atomic
        self.lock_point: LockPoint = ()
        """Empty unless the write is a part. Only a part has the next two fields."""
        self.transaction = NO_TRANSACTION
        self.entry_revision: Revision = 0
        """The shard's revision before the entry, which may have several parts."""

    @property
    def size_bytes(self) -> int:
        size_bytes = WRITE_BYTES + ELEMENT_BYTES * len(self.lock_point)
        for position, record in enumerate(self.records):
            size_bytes += KEY_BYTES + len(self.keys[position]) + (len(record) if isinstance(record, bytes) else 0)
        return size_bytes


class Block:
    """The remembered writes of consecutive entries. A past forgets whole blocks."""

    def __init__(self, floor: Index, atomic_floor: Index) -> None:
        self.floor = floor
        """No earlier block has a write above this index, and this block has none at or below it."""
        self.atomic_floor = atomic_floor
        """The index of the last atomic write before the block."""
        self.former_needs: ByName = {}
        """The values before the block of those needs that its parts have raised. All needs would take too much room."""
        self.writes: list[Write] = []
        self.parts: list[Write] = []
        """Those of ``writes`` that have a lock point."""
        self.key_count = 0
        self.size_bytes = 0

    def add(self, write: Write) -> int:
        """Append ``write``, and return its size."""
        size_bytes = write.size_bytes
        self.writes.append(write)
        if write.lock_point:
            self.parts.append(write)
        self.key_count += len(write.keys)
        self.size_bytes += size_bytes
        return size_bytes


def encode_blocks(blocks: list[Block]) -> bytes:
    """Encode the atomic writes of ``blocks`` (``MachineState.past`` in ``schema/stored.capnp``)."""
    writer = Writer()
    for block in blocks:
        writes = [write for write in block.writes if write.is_atomic]
        if not writes:
            continue  # A past forgets nothing beyond an empty block.
        writer.numbers([block.floor, block.atomic_floor, len(writes)])
        write_by_name(writer, block.former_needs)
        for write in writes:
            (first, last), (coordinator, number) = write.revisions, write.transaction
            writer.numbers([write.index, first, last, write.entry_revision, coordinator, number])
            write_lock_point(writer, write.lock_point)
            writer.strings(write.keys)
            writer.strings([_encode_record(record) for record in write.records])
    return writer.finish()


def _encode_record(record: Record | Missing | None) -> bytes:
    return record if isinstance(record, bytes) else _ABSENT if record is None else _UNKNOWN


def _decode_record(encoded: bytes) -> Record | Missing | None:
    return None if encoded == _ABSENT else MISSING if encoded == _UNKNOWN else encoded


def decode_blocks(saved: bytes) -> list[Block]:
    """Return the blocks after the head of a saved past."""
    reader = Reader(saved, SAVED_HEAD.size)
    blocks: list[Block] = []
    while reader.has_more:
        floor, atomic_floor, count = reader.numbers()
        block = Block(floor, atomic_floor)
        block.former_needs = read_by_name(reader)
        for _ in range(count):
            index, first, last, entry_revision, coordinator, number = reader.numbers()
            lock_point, keys = read_lock_point(reader), reader.strings()
            write = Write(index, (first, last), keys, [_decode_record(each) for each in reader.strings()], True)
            write.lock_point, write.transaction = lock_point, (coordinator, number)
            write.entry_revision = entry_revision
            block.add(write)
        blocks.append(block)
    return blocks
