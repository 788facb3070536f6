"""The on-disk format of a log block: the items of one commit, written and synced together. This module does no I/O.

All integers are little-endian. A block is::

    0xB1 u8 | format u8 | in_flight u16 | segment u32 | number u32 | body_bytes u32 | checksum u32
    | body | body_checksum u32 | 0xE1 u8

``checksum`` is the CRC-32 of the header fields before it, so a block's length can be trusted even if its body is
damaged. Unwritten parts of a segment read as zeros, so a block neither begins nor ends with a zero byte.
``BlockHeader`` describes the header fields. The body is a sequence of items, each::

    kind u8 | 0 u8 | 0 u16 | content_bytes u32 | content

    1 entry        an encoded entry (``raft.entry``), appended to the log of its shard
    2 hard state   shard u32 | voted_for u32 | current_term u64 | commit_index u64
    3 truncation   shard u32 | index u64: drops the entries at that index and above
    4 base         shard u32 | base record (``layout``): drops the entries up to and including the base
    5 reset        shard u32 | base record: drops all entries; the next entry follows the base
    6 removal      shard u32: drops the shard's entries, base and hard state
    7 moved entry  an entry that is already in the log, and is read from this block from here on
    8 release      segment u32: that segment is not needed, and may be deleted once this block is durable
    9 seal         segment u32: the number of the next segment; this is the last block of its segment
    16 head        cluster id 16 bytes | host u32 | segment_bytes u32 | blocks in the previous segment u32
                   | numbers of the existing earlier segments, u32 each
    17 bounds      shard u32 | last index u64 | base record: the extent of a shard's log when the segment starts

The first block of a segment is its *head*: one head item, then a bounds item and a hard state for each shard. So an
earlier segment is needed only for the entries that it contains.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.octets.functions import crc32

FORMAT_VERSION: Final = 1
_BEGIN: Final = 0xB1
_END: Final = 0xE1
_CHECKED_HEADER: Final = struct.Struct("<BBHIII")
_CHECKSUM: Final = struct.Struct("<I")
_TRAILER: Final = struct.Struct("<IB")
_ITEM: Final = struct.Struct("<BBHI")
_CHECKED_HEADER_BYTES: Final = _CHECKED_HEADER.size
_TRAILER_BYTES: Final = _TRAILER.size
BLOCK_HEADER_BYTES: Final = _CHECKED_HEADER.size + _CHECKSUM.size
BLOCK_EXTRA_BYTES: Final = BLOCK_HEADER_BYTES + _TRAILER.size
"""The size of a block's header and trailer together."""
ITEM_HEADER_BYTES: Final = _ITEM.size
BODY_BYTES_MAX: Final = 1 << 30
"""The maximum size of a block's body.

Exceeding it is a bug in the caller: a host limits its pending writes, so a turn's batch is much smaller.
"""


class ItemKind(IntEnum):
    """The type of an item in a block. Values are never reused, so an unknown kind was written by a newer version."""

    ENTRY = 1
    HARD_STATE = 2
    TRUNCATION = 3
    BASE = 4
    RESET = 5
    REMOVAL = 6
    MOVED_ENTRY = 7
    RELEASE = 8
    SEAL = 9
    HEAD = 16
    BOUNDS = 17


SEAL_BYTES: Final = BLOCK_EXTRA_BYTES + ITEM_HEADER_BYTES + 4
"""The size of the seal block that ends a segment. Every segment reserves this much space for it."""


class Block:
    """A block under construction. Its items take effect in the order in which they are added."""

    __slots__ = ("_parts", "block_bytes")

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self.block_bytes = BLOCK_EXTRA_BYTES
        """The encoded size of the block so far, including header and trailer."""

    def __bool__(self) -> bool:
        return bool(self._parts)

    def add(self, kind: int, content: bytes) -> None:
        content_bytes = len(content)
        # The same bytes as ``_ITEM.pack``, built from one integer because this runs for every entry.
        self._parts.append((content_bytes << 32 | kind).to_bytes(ITEM_HEADER_BYTES, "little"))
        self._parts.append(content)
        self.block_bytes += ITEM_HEADER_BYTES + content_bytes

    def encode(self, segment: int, number: int, in_flight: int = 0) -> tuple[bytes, bytes, bytes]:
        """Return the block's header, body and trailer."""
        body = b"".join(self._parts)
        assert len(body) <= BODY_BYTES_MAX, "a block's body must not exceed BODY_BYTES_MAX"
        checked = _CHECKED_HEADER.pack(_BEGIN, FORMAT_VERSION, in_flight, segment, number, len(body))
        return checked + _CHECKSUM.pack(crc32(checked)), body, _TRAILER.pack(crc32(body), _END)


@attrs.frozen(slots=True)
class BlockHeader:
    """The decoded header of a block."""

    segment: int
    number: int
    """The position of the block in its segment, counted from 0."""
    body_bytes: int
    in_flight: int
    """How many immediately preceding blocks were not yet known to be durable when this block was built.

    All blocks before those were durable (docs/internals/storage.md, "Torn blocks"). Versions without this field wrote
    0.
    """


def read_header(content: bytes, at: int) -> BlockHeader | None:
    """Decode the header at offset ``at``. Returns None if it is absent or damaged.

    Raises ``StorageError`` for a newer format.
    """
    if at + BLOCK_HEADER_BYTES > len(content):
        return None
    begin, version, in_flight, segment, number, body_bytes = _CHECKED_HEADER.unpack_from(content, at)
    checksum_at = at + _CHECKED_HEADER_BYTES
    if begin != _BEGIN or crc32(content[at:checksum_at]) != _u32_at(content, checksum_at):
        return None
    if version != FORMAT_VERSION:
        raise StorageError(
            f"a block has format {version}, this program understands {FORMAT_VERSION}: "
            "start the newer version that wrote it"
        )
    return BlockHeader(segment, number, body_bytes, in_flight)


def read_body(content: bytes, at: int, header: BlockHeader) -> bytes | None:
    """Return the body of the block that starts at offset ``at``, or None if it is incomplete or damaged."""
    begin = at + BLOCK_HEADER_BYTES
    end = begin + header.body_bytes
    if end + _TRAILER_BYTES > len(content):
        return None
    body = content[begin:end]
    return body if crc32(body) == _u32_at(content, end) and content[end + _TRAILER_BYTES - 1] == _END else None


def _u32_at(content: bytes, at: int) -> int:
    # Compiled, this is several times as fast as ``struct``. A host that starts may read millions of blocks.
    return content[at] | content[at + 1] << 8 | content[at + 2] << 16 | content[at + 3] << 24


def shows_durable(content: bytes, at: int, segment: int, number: int) -> bool:
    """Returns whether a later header proves that block ``number`` of ``segment``, at offset ``at``, had become durable.

    Each intact header gives the offset of the next one. After a damaged header the rest of the segment is searched byte
    by byte, so a payload that imitates a header of this segment is mistaken for one.
    """

    def shows(header: BlockHeader) -> bool:
        return header.segment == segment and header.number - header.in_flight > number

    number_max = number + (len(content) - at) // BLOCK_EXTRA_BYTES
    found = read_header(content, at)
    while found is not None and found.segment == segment:
        if shows(found):
            return True
        at += BLOCK_EXTRA_BYTES + found.body_bytes
        found = read_header(content, at)
    begin = bytes((_BEGIN, FORMAT_VERSION))
    while (at := content.find(begin, at)) >= 0:
        found = read_header(content, at)
        if found is not None and found.number <= number_max and shows(found):
            return True
        at += 1
    return False


def items(body: bytes) -> list[tuple[int, int, int]]:
    """Return the kind of each item in a verified body, with the start and end offsets of its content in the body."""
    found: list[tuple[int, int, int]] = []
    at = 0
    while at < len(body):
        kind, begin = body[at], at + ITEM_HEADER_BYTES
        at = begin + _u32_at(body, begin - 4)  # ``content_bytes`` is the last field of an item's header.
        found.append((kind, begin, at))
    return found
