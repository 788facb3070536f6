"""Chooses the sizes of the key index's blocks, so that a key takes at most its length plus 40 bytes on disk.

An entry takes 10 of those bytes. The other 30 pay for what its block costs: the unused end of its last page, and the
LMDB row that points to it, which repeats a whole key. A page of short keys has enough entries for that. A page of long
keys does not, so such pages are joined into larger blocks. Readers accept blocks of any size.
"""

from __future__ import annotations

from typing import Final

from shardraft.kv.records import HEADER_BYTES
from shardraft.octets.blocks import Block
from shardraft.octets.functions import merge_index
from shardraft.storage.state.runs import LEAF_BYTES_MAX

PAGE_BLOCK_BYTES: Final = LEAF_BYTES_MAX - HEADER_BYTES
"""The size of a block whose record fills one page."""
ONE_BLOCK: Final = 1 << 30
"""A limit on the size of blocks that puts all entries into one block."""
SHORT_ENTRY_BYTES_MAX: Final = 100
"""The largest mean size of the entries in a page that the main tree stores as a block of its own.

Such blocks are mostly 90 % full. Longer entries are in blocks of about 100 to 300 keys.
"""
_PAGE_BYTES: Final = 4096
_SPARE_BYTES: Final = 30
"""The share of its block's overhead that one entry may cost."""


def pages_of(block: Block) -> int:
    """Return the number of pages that the block's record takes."""
    return 1 + max(0, len(block[1]) - PAGE_BLOCK_BYTES + _PAGE_BYTES - 1) // _PAGE_BYTES


def is_underfull(block: Block) -> bool:
    """Returns whether a block of the main tree has so few entries that it should be repacked with its successors."""
    size, entries = len(block[1]), _entries_in(block)
    if size > PAGE_BLOCK_BYTES:
        # Each change alters the unused part of the last page, which is half a page on average.
        return _SPARE_BYTES * entries < _overhead(size, entries, _PAGE_BYTES // 2)
    return 2 * size < PAGE_BLOCK_BYTES or _SPARE_BYTES * entries < _overhead(size, entries, PAGE_BLOCK_BYTES - size)


def join_pages(pages: list[Block], may_change: bool) -> list[Block]:
    """Join those of the adjacent one-page blocks ``pages`` that have long keys with their successors.

    Pass ``may_change`` for the main tree. Its blocks must be larger than those of a run, whose last pages stay full.
    """
    groups: list[list[Block]] = []
    pending: list[Block] = []
    size = entries = 0
    for page in pages:
        pending.append(page)
        size, entries = size + len(page[1]), entries + _entries_in(page)
        is_short = len(pending) == 1 and size <= SHORT_ENTRY_BYTES_MAX * entries
        if is_short or _is_large_enough(size - 4 * (len(pending) - 1), entries, may_change):
            groups.append(pending)
            pending, size, entries = [], 0, 0
    if pending and groups and len(groups[-1]) > 1:
        groups[-1] += pending
    elif pending:
        groups.append(pending)
    return [group[0] if len(group) == 1 else _joined(group) for group in groups]


def _is_large_enough(size: int, entries: int, may_change: bool) -> bool:
    # The margin covers errors of the estimate, and lets a block lose some keys before it is underfull.
    spare = _SPARE_BYTES * entries * 5 // 6
    if may_change and spare < _overhead(size, entries, _PAGE_BYTES // 2):
        return False
    return spare >= _overhead(size, entries, (PAGE_BLOCK_BYTES - size) % _PAGE_BYTES)


def _overhead(size: int, entries: int, unused_bytes: int) -> int:
    """Estimate what a block takes on disk in addition to its entries.

    Its LMDB row is 13 bytes longer than an entry. That row counts 2.5 times, because the pages of a B-tree may be half
    empty, and branch pages repeat some keys. The headers of the page, the record and the block take 32 bytes.
    """
    return unused_bytes + 5 * (size // entries + 13) // 2 + 32


def _entries_in(block: Block) -> int:
    return int.from_bytes(block[1][:4], "little")


def _joined(blocks: list[Block]) -> Block:
    return merge_index(tuple([content for _, content in blocks]), b"", b"", None, ONE_BLOCK, False)[0]
