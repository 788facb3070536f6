"""Searches a page of an LMDB tree, for ``prefetching``. A corrupt page gives wrong numbers or an ``IndexError``.

This module is compiled, because a merge searches a few pages for every key.
"""

from __future__ import annotations

from typing import Final

from shardraft.octets.functions import digest_page
from shardraft.storage.state.pages import HEADER, OVERFLOWS, ROW

_HEADER_BYTES: Final[int] = HEADER.size
_ROW_BYTES: Final[int] = ROW.size


class TreePage:
    """A branch or leaf page, with the layout of ``pages.HEADER`` and ``pages.ROW``."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self.rows = (self._u16(_HEADER_BYTES - 4) - _HEADER_BYTES) // 2

    def _u16(self, at: int) -> int:
        return self._data[at] | self._data[at + 1] << 8

    def _u32(self, at: int) -> int:
        return self._u16(at) | self._u16(at + 2) << 16

    def _start(self, row: int) -> int:
        return self._u16(_HEADER_BYTES + 2 * row)

    def key(self, row: int) -> bytes:
        start = self._start(row) + _ROW_BYTES
        end = start + self._u16(start - 2)
        return self._data[start:end]

    def row_from(self, key: bytes, low: int = 0) -> int:
        """Return the first row from ``low`` on whose key is at least ``key``, or else ``rows``."""
        high = self.rows
        while low < high:
            middle = (low + high) // 2
            if self.key(middle) < key:
                low = middle + 1
            else:
                high = middle
        return low

    def branch_to(self, key: bytes) -> int:
        """Return the row of a branch page that leads to ``key``. The first row has no key."""
        return self.row_from(key + b"\0", 1) - 1

    def child(self, row: int) -> int:
        start = self._start(row)
        return self._u32(start) | self._u16(start + 4) << 32

    def divide(self, keys: list[bytes]) -> list[tuple[int, int, list[bytes]]]:
        """Return each child to which some of the ascending ``keys`` lead, the next child if any, and those keys."""
        children: list[tuple[int, int, list[bytes]]] = []
        end = b""
        for key in keys:
            if children and (not end or key < end):
                children[-1][2].append(key)
            else:
                row = self.branch_to(key)
                following = min(row + 1, self.rows - 1)
                end = self.key(following) if following > row else b""
                children.append((self.child(row), self.child(following), [key]))
        return children

    def overflow(self, row: int) -> range:
        """Return the numbers of the pages with the record of a row, or none if the leaf has it."""
        start = self._start(row)
        if self._u16(start + 4) != OVERFLOWS:
            return range(0)
        at = start + _ROW_BYTES + self._u16(start + 6)
        first = self._u32(at) | self._u32(at + 4) << 32
        return range(first, first + 1 + (_HEADER_BYTES + self._u32(start) - 1) // len(self._data))

    def records_at(self, keys: list[bytes]) -> list[range]:
        """Return the pages of each record of a leaf that has one of ``keys``, or that is next to an absent one."""
        records: list[range] = []
        if digest_page(self._data) is None:  # An ordinary leaf contains all its records.
            for key in keys:
                row = self.row_from(key)
                first = row if row < self.rows and self.key(row) == key else max(0, row - 1)
                records += [self.overflow(each) for each in range(first, min(row + 1, self.rows))]
        return records
