"""Finds the boundary at which to split a shard: between two given keys, or in the middle of its data."""

from __future__ import annotations

from typing import Final

from shardraft.shards.keyspace import SLOT_BYTES, KeyRange, Partitioning
from shardraft.shards.splits import outside_tags

CANDIDATES_MAX: Final = 256
"""The most candidate boundaries that ``MiddleFinder`` retains. Its error is then about 1 % of the shard at most."""


def boundary_between(low: bytes, high: bytes, partitioning: Partitioning) -> bytes:
    """Return a boundary in (``low``, ``high``], or b"" if these two routing keys must stay in one shard."""
    if partitioning is Partitioning.HASH:
        low_slot, high_slot = _slot_of(low), _slot_of(high)
        return ((low_slot + high_slot + 1) // 2).to_bytes(SLOT_BYTES, "big") if low_slot < high_slot else b""
    common, shorter = 0, min(len(low), len(high))
    while common < shorter and low[common] == high[common]:
        common += 1
    boundary = outside_tags(high[: common + 1])
    return boundary if boundary > low else b""


def slots_in(key_range: KeyRange, slots: int) -> int:
    """Return the number of slots in ``key_range``, in a cluster with ``slots`` hash slots."""
    return (_slot_of(key_range.end) if key_range.end else slots) - _slot_of(key_range.start)


def middle_slot(key_range: KeyRange, slots: int) -> bytes:
    """Return the boundary that gives both halves equally many slots, or b"" if the range has only one slot."""
    count = slots_in(key_range, slots)
    return (_slot_of(key_range.start) + count // 2).to_bytes(SLOT_BYTES, "big") if count > 1 else b""


def is_inside(boundary: bytes, key_range: KeyRange, partitioning: Partitioning, slots: int) -> bool:
    """Returns whether a boundary from ``boundary_between`` divides ``key_range``.

    It may not if it was derived from client requests, whose keys can be outside of the range.
    """
    if boundary == key_range.start or not key_range.holds(boundary):
        return False
    return partitioning is Partitioning.RANGE or _slot_of(boundary) < slots


def _slot_of(routing_key: bytes) -> int:
    return int.from_bytes(routing_key[:SLOT_BYTES], "big")


class MiddleFinder:
    """Finds the boundary that halves a shard's data, in one pass over its keys in ascending order and bounded
    memory.
    """

    def __init__(self, partitioning: Partitioning) -> None:
        self.size = 0
        self._partitioning = partitioning
        self._last = b""
        self._candidates: list[tuple[int, bytes]] = []
        """The (total size of the keys below the boundary, boundary) of each candidate, ascending."""
        self._spacing = 0
        self._next_size = 1

    def add(self, key: bytes, size: int) -> None:
        if self.size >= self._next_size:
            boundary = boundary_between(self._last, key, self._partitioning)
            if boundary:
                self._remember(boundary)
        self._last = key
        self.size += size

    def _remember(self, boundary: bytes) -> None:
        self._candidates.append((self.size, boundary))
        if len(self._candidates) > CANDIDATES_MAX:
            self._spacing = 2 * self.size // CANDIDATES_MAX + 1
            kept = self._candidates[:1]
            for candidate in self._candidates:
                if candidate[0] >= kept[-1][0] + self._spacing:
                    kept.append(candidate)
            self._candidates = kept
        self._next_size = self._candidates[-1][0] + self._spacing

    def middle(self) -> tuple[bytes, int]:
        """Return the boundary nearest to the middle, and the size below it.

        Returns (b"", 0) if no split is possible.
        """
        if not self._candidates:
            return b"", 0
        _, below, boundary = min([(abs(2 * size - self.size), size, each) for size, each in self._candidates])
        return boundary, below
