"""Checks what LMDB keeps around the records: page headers, the offsets of rows, and page numbers.

None of these has a checksum, but each is redundant. The rows of a page fill it from a stated offset to its end, without
gap or overlap. A tree has as many rows as its root record says. A page is either free or used in one place, so a
changed page number names one that is taken: also where that is an earlier version of the right page, with whole
records. The file is read and not mapped, so no damage kills the reader. The layout is that of LMDB 0.9 (mdb.c).
"""

from __future__ import annotations

import os
import struct
from array import array
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

from shardraft.errors import StorageError

START_LEAF_BYTES_MAX: Final = 1 << 30
"""Of a tree with more bytes of leaves, a start reads only the branches; its leaves wait until the host rests."""
STEP_PAGES: Final = 256
"""Pages that are read at a time, in a few milliseconds."""

_META: Final = struct.Struct("<40x48s48sQQ")  # tree of free pages, tree of trees, last page, transaction
_TREE: Final = struct.Struct("<4xHH8xQ8xQQ")  # flags, depth, leaves, rows, root
_HEADER: Final = struct.Struct("<Q2xHHH")  # number, kind, end of the offsets, start of the rows
_ROW: Final = struct.Struct("<IHH")  # bytes of the record and flags (in a branch: a page number), bytes of the key
_NUMBER: Final = struct.Struct("<Q")
_BRANCH: Final = 1
_LEAF: Final = 2
_OVERFLOWS: Final = 1
_IS_TREE: Final = 2
_SORTED_PAGES_MAX: Final = 1 << 18
"""Pages are read in the order of the file, so many at a time: sorting takes 40 bytes for each."""


def check_pages(environment: Path, leaf_bytes_max: int | None = None) -> None:
    """Raise ``StorageError`` unless the pages of an environment that nobody writes fit together."""
    for _ in walk_pages(environment, leaf_bytes_max):
        pass


def walk_pages(environment: Path, leaf_bytes_max: int | None = None) -> Generator[bool, None, None]:
    """The same in steps. A write to the environment outdates the walk, which must not go on then."""
    path = environment / "data.mdb"
    try:
        with path.open("rb", buffering=0) as file:
            yield from _PageWalk(file.fileno()).steps(leaf_bytes_max)
    except OSError as error:
        raise StorageError(
            f"{path} cannot be read ({error.strerror}): replace this host under a new id and check the disk"
        ) from error
    except (ValueError, struct.error) as error:
        reason = error if isinstance(error, ValueError) else "a page points beyond its end"
        raise StorageError(
            f"{path} is damaged ({reason}): the disk changed it; replace this host under a new id and check the disk"
        ) from error


class _PageWalk:
    """Raises ``ValueError`` or ``struct.error`` for what does not fit."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._page_bytes = int.from_bytes(os.pread(descriptor, 4, 40), "little")
        self._is_used = bytearray(os.fstat(descriptor).st_size // self._page_bytes)
        self._use(0, 2)

    def steps(self, leaf_bytes_max: int | None) -> Iterator[bool]:
        metas = [_META.unpack(os.pread(self._descriptor, _META.size, at)) for at in (0, self._page_bytes)]
        free, main, last_page, _ = max(metas, key=lambda meta: meta[3])
        del self._is_used[last_page + 1 :]
        trees: list[bytes] = []
        free_lists: list[bytes] = []
        yield from self._tree(main, trees)
        yield from self._tree(free, free_lists)
        for tree in trees:
            if _TREE.unpack(tree)[0]:
                raise ValueError("a tree is sorted in another way")
            yield from self._tree(tree, None, leaf_bytes_max)
        for free_list in free_lists:
            numbers = array("Q", free_list)
            for number in numbers[1 : 1 + _NUMBER.unpack_from(free_list)[0]]:
                # A page that was freed before it was written may lie beyond the end of the file.
                if number < len(self._is_used) and self._is_used[number]:
                    raise ValueError(f"page {number} is both free and in use")

    def _tree(self, tree: bytes, records: list[bytes] | None, leaf_bytes_max: int | None = None) -> Iterator[bool]:
        """Level by level; its records are added to ``records``."""
        _, depth, leaves, rows, root = _TREE.unpack(tree)
        level = array("Q")
        if root != 2**64 - 1:
            level.append(self._use(root))
        for _ in range(depth - 1 if level else 0):
            branches, level = level, array("Q")
            for count, number in enumerate(_in_file_order(branches), 1):
                level.extend(self._children(number))
                if not count % STEP_PAGES:
                    yield True
        if leaf_bytes_max is not None and len(level) == leaves and leaves * self._page_bytes > leaf_bytes_max:
            return
        found = 0
        for count, number in enumerate(_in_file_order(level), 1):
            found += self._rows_in(number, records)
            if not count % STEP_PAGES:
                yield True
        if found != rows:
            raise ValueError(f"a tree has {found} rows and should have {rows}")

    def _use(self, number: int, pages: int = 1) -> int:
        if number + pages > len(self._is_used) or self._is_used.find(1, number, number + pages) >= 0:
            raise ValueError(f"page {number} is used twice or lies beyond the end")
        self._is_used[number : number + pages] = b"\1" * pages
        return number

    def _read(self, number: int, kind: int) -> tuple[bytes, int, list[int]]:
        """A page, where its rows begin, and the offset of each, ascending."""
        page = os.pread(self._descriptor, self._page_bytes, number * self._page_bytes)
        own_number, own_kind, lower, upper = _HEADER.unpack_from(page)
        if own_number != number or own_kind != kind or lower % 2 or not _HEADER.size <= lower <= upper:
            raise ValueError(f"page {number} has a wrong header")
        return page, upper, sorted(array("H", page[_HEADER.size : lower]))

    def _children(self, number: int) -> Iterator[int]:
        page, end, offsets = self._read(number, _BRANCH)
        for offset in offsets:
            if offset != end:
                raise _misplaced(number)
            low, high, key_bytes = _ROW.unpack_from(page, offset)
            end += (_ROW.size + key_bytes + 1) & ~1
            yield self._use(high << 32 | low)
        if end != len(page):
            raise _misplaced(number)

    def _rows_in(self, number: int, records: list[bytes] | None) -> int:
        page, end, offsets = self._read(number, _LEAF)
        unpack, head_bytes = _ROW.unpack_from, _ROW.size
        for offset in offsets:
            if offset != end:
                raise _misplaced(number)
            size, flags, key_bytes = unpack(page, offset)
            at = offset + head_bytes + key_bytes
            if flags == _OVERFLOWS:
                first = self._use(_NUMBER.unpack_from(page, at)[0], 1 + (_HEADER.size + size - 1) // len(page))
                if records is not None:
                    records.append(os.pread(self._descriptor, size, first * len(page) + _HEADER.size))
                size = _NUMBER.size
            elif records is not None and flags in (0, _IS_TREE):
                records.append(page[at : at + size])
            elif flags:
                raise _misplaced(number)
            end = (at + size + 1) & ~1
        if end != len(page):
            raise _misplaced(number)
        return len(offsets)


def _in_file_order(numbers: array[int]) -> Iterator[int]:
    for start in range(0, len(numbers), _SORTED_PAGES_MAX):
        yield from sorted(numbers[start : start + _SORTED_PAGES_MAX])


def _misplaced(number: int) -> ValueError:
    return ValueError(f"the rows of page {number} do not fit it")
