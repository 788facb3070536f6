"""The Python implementation of the functions for the key index, which also specifies the C implementation.

An *entry* is a database key: a prefix of four bytes, a slot of two, and a user key. Entries are sorted by user key, and
then by prefix and slot. A *block* has one or more entries in that order. Its layout is little-endian, with offsets
relative to the first entry::

    entries u32 | for each entry: end u32, whose highest bit marks a deletion | the entries

All entries of one user key are in the same block. A function raises ``ValueError`` if it reads a malformed block.

*Bounds* are an ascending tuple of database keys: the start and the end of each of some disjoint ranges.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Final, TypeAlias

Block: TypeAlias = tuple[bytes, bytes]
"""The last user key of a block, and the block."""
_Entry: TypeAlias = tuple[bytes, bytes, int, bool]
"""A user key, its prefix and slot, the position of the block that has it, and whether it is a deletion."""

_PREFIX_BYTES: Final = 4
_SLOT_BYTES: Final = 2
_HEAD_BYTES: Final = _PREFIX_BYTES + _SLOT_BYTES
_NUMBER: Final = struct.Struct("<I")
_IS_DELETED: Final = 1 << 31
_KEY_BYTES_MAX: Final = 65_535
_LISTED_BLOCKS_MAX: Final = 256
_after_slot: Final = itemgetter(slice(_SLOT_BYTES, None))


def seek_user_key(keys: list[bytes], user_key: bytes, /) -> int:
    """Return the position of the first of ``keys`` whose user key is at least ``user_key``.

    ``keys`` must be routing keys with slots, sorted by their user keys.
    """
    return bisect_left(keys, user_key, key=_after_slot)


def pack_index(
    parts: tuple[tuple[bytes, tuple[bytes, ...], tuple[bytes | None, ...]], ...], block_bytes_max: int, /
) -> list[Block]:
    """Sort the keys of ``parts``, and pack them into blocks. Only its last user key takes one over ``block_bytes_max``.

    A part is a prefix, distinct routing keys, and their records. A record that is None or empty marks a deletion. Keys
    that are too short to have a slot are omitted.
    """
    entries: list[_Entry] = []
    for prefix, keys, records in parts:
        if len(prefix) != _PREFIX_BYTES or len(keys) != len(records):
            raise ValueError("a part has a prefix of four bytes, and a record for each key")
        if max(map(len, keys), default=0) > _KEY_BYTES_MAX:
            raise OverflowError("a key that is too long for a block")
        entries += [
            (key[_SLOT_BYTES:], prefix + key[:_SLOT_BYTES], 0, not record)
            for key, record in zip(keys, records, strict=True)
            if len(key) >= _SLOT_BYTES
        ]
    entries.sort()
    return _pack(entries, block_bytes_max, evenly=False)


def merge_index(
    blocks: tuple[bytes, ...],
    start: bytes,
    end: bytes,
    bounds: tuple[bytes, ...] | None,
    block_bytes_max: int,
    evenly: bool,
    /,
) -> list[Block]:
    """Merge the entries with user keys in [``start``, ``end``) into new blocks. An empty ``end`` is unbounded.

    If several blocks have an entry, the first block wins. Unless ``bounds`` is None, deletions and the entries outside
    the bounds are then omitted. With ``evenly`` the new blocks have similar sizes; otherwise all but the last are full.
    """
    return _pack(_merge(blocks, start, end, bounds), block_bytes_max, evenly=evenly)


def list_index(
    blocks: tuple[bytes, ...], start: bytes, end: bytes, bounds: tuple[bytes, ...], /
) -> tuple[list[bytes], bytes]:
    """Return the entries that ``merge_index`` would pack, and for each the position in ``blocks`` of its block."""
    if len(blocks) > _LISTED_BLOCKS_MAX:
        raise ValueError("at most 256 blocks can be listed")
    entries = _merge(blocks, start, end, bounds)
    return [entry[1] + entry[0] for entry in entries], bytes([entry[2] for entry in entries])


def first_index_key(block: bytes, start: bytes, /) -> bytes | None:
    """Return the block's first user key that is at least ``start``, or None if it has none."""
    opened = _OpenBlock(block)
    number = opened.seek(start)
    return opened.user_key(number) if number < len(opened.ends) else None


def count_deletions(block: bytes, /) -> int:
    """Return the number of deletions in a valid block of less than 16 MiB. This function has no C implementation."""
    highest_bytes = block[2 * _NUMBER.size - 1 : _NUMBER.size * (1 + _NUMBER.unpack_from(block)[0]) : _NUMBER.size]
    return highest_bytes.count(_IS_DELETED >> 24)


class _OpenBlock:
    def __init__(self, block: bytes) -> None:
        count = _NUMBER.unpack_from(block)[0] if len(block) >= _NUMBER.size else 0
        if not 0 < count < len(block) // _NUMBER.size:
            raise ValueError("these bytes are no block")
        self.ends = memoryview(block)[_NUMBER.size : _NUMBER.size * (1 + count)].cast("I")
        self._content = block[_NUMBER.size * (1 + count) :]

    def entry(self, number: int) -> bytes:
        begin, end = self.ends[number - 1] % _IS_DELETED if number else 0, self.ends[number] % _IS_DELETED
        if not begin + _HEAD_BYTES <= end <= len(self._content):
            raise ValueError("these bytes are no block")
        return self._content[begin:end]

    def user_key(self, number: int) -> bytes:
        return self.entry(number)[_HEAD_BYTES:]

    def seek(self, user_key: bytes) -> int:
        return bisect_left(range(len(self.ends)), user_key, key=self.user_key)


def _merge(blocks: tuple[bytes, ...], start: bytes, end: bytes, bounds: tuple[bytes, ...] | None) -> list[_Entry]:
    newest: dict[bytes, _Entry] = {}
    for origin, block in enumerate(map(_OpenBlock, blocks)):
        for number in range(block.seek(start), block.seek(end) if end else len(block.ends)):
            entry = block.entry(number)
            if entry not in newest:
                newest[entry] = entry[_HEAD_BYTES:], entry[:_HEAD_BYTES], origin, block.ends[number] >= _IS_DELETED
    if bounds is None:
        return sorted(newest.values())
    return sorted([entry for key, entry in newest.items() if not entry[3] and bisect_right(bounds, key) % 2])


def _pack(entries: list[_Entry], block_bytes_max: int, *, evenly: bool) -> list[Block]:
    sizes = [_NUMBER.size + _HEAD_BYTES + len(entry[0]) for entry in entries]
    room, left = max(1, block_bytes_max - _NUMBER.size), sum(sizes)
    blocks: list[Block] = []
    first = 0
    while first < len(entries):
        share = left // ((left + room - 1) // room) if evenly else room
        end, size = first + 1, sizes[first]
        while end < len(entries) and (
            (size < share and size + sizes[end] <= room) or entries[end][0] == entries[end - 1][0]
        ):
            size += sizes[end]
            end += 1
        blocks.append((entries[end - 1][0], _block_of(entries[first:end])))
        first, left = end, left - size
    return blocks


def _block_of(entries: list[_Entry]) -> bytes:
    ends: list[int] = []
    content: list[bytes] = []
    at = 0
    for user_key, head, _, is_deleted in entries:
        at += _HEAD_BYTES + len(user_key)
        ends.append(at | _IS_DELETED if is_deleted else at)
        content += (head, user_key)
    return struct.pack(f"<{1 + len(ends)}I", len(ends), *ends) + b"".join(content)
