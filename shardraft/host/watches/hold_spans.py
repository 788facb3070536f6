"""When the parts in a shard's history took their holds. A page of a backlog needs that (docs/protocol/cuts.md)."""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from typing import Final

from shardraft.types import Index

NEAR_ENTRIES_MAX: Final = 1024
"""A part that follows its hold by more entries is *late*. Late parts are listed apart, so that a search stays short."""
_SPAN: Final = struct.Struct("<QQ")


class HoldSpans:
    """For each entry that wrote parts with lock points, the index of the oldest of their holds."""

    def __init__(self) -> None:
        self._indexes = array("Q")
        self._holds = array("Q")
        self._late: list[tuple[Index, Index]] = []

    def add(self, index: Index, hold: Index) -> None:
        self._indexes.append(index)
        self._holds.append(hold)
        if index - hold > NEAR_ENTRIES_MAX:
            self._late.append((index, hold))

    def open_at(self, index: Index) -> list[Index]:
        """Return the entries above ``index`` that wrote a part whose hold is at or below it."""
        near_end = index + NEAR_ENTRIES_MAX
        near = range(bisect_right(self._indexes, index), bisect_right(self._indexes, near_end))
        entries: list[Index] = [self._indexes[number] for number in near if self._holds[number] <= index]
        return entries + [written for written, hold in self._late if hold <= index and written > near_end]

    def forget_through(self, index: Index) -> None:
        count = bisect_right(self._indexes, index)
        if count:
            del self._indexes[:count]
            del self._holds[:count]
            late = bisect_left(self._late, (index + 1, 0))
            del self._late[:late]

    def saved_bytes(self, first: Index) -> int:
        return _SPAN.size * (len(self._indexes) - bisect_left(self._indexes, first))

    def save(self, first: Index) -> bytes:
        """Encode the entries from ``first`` on, as a column of their indexes and a column of their holds."""
        start = bisect_left(self._indexes, first)
        columns = self._indexes[start:] + self._holds[start:]
        return struct.pack(f"<{len(columns)}Q", *columns)

    def load(self, saved: bytes) -> None:
        count = len(saved) // _SPAN.size
        columns = struct.unpack(f"<{2 * count}Q", saved)
        for number in range(count):
            self.add(columns[number], columns[count + number])
