"""A cut: an index for each shard of a read, and the transactions that still hold a requested key.

A write within one shard is *in* the cut if its entry is at or below the shard's index. A transaction across shards is
in it if all its holds are, and no replica of the read still holds it. Such a transaction may have written above the
index. A cut is *whole* if each part on a requested key at or below its indexes is in it.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Final, TypeAlias

from shardraft.kv.transactions.encoding import Reader, Writer
from shardraft.kv.transactions.steps import LockPoint, TransactionId
from shardraft.types import Index

NO_LIMIT: Final = 1 << 61
"""The index of a shard that is not part of the read."""

ByName: TypeAlias = dict[bytes, int]
"""A number for each of some shards. A shard's *name* is its first routing key, which it keeps in a split."""


class Cut:
    def __init__(self) -> None:
        self.indexes: ByName = {}
        self.ends: dict[bytes, bytes] = {}
        """The end of the routing keys of each shard in ``indexes``."""
        self.held: dict[TransactionId, None] = {}
        self.oldest_holds: ByName = {}
        """For each shard in which one of ``held`` holds a requested key, the index of the oldest such hold."""
        self.changes = 0
        """Grows whenever the cut comes to include less."""
        self._names: list[bytes] = []

    def name_of(self, key: bytes) -> bytes | None:
        """Return the name of the cut's shard that has ``key``. After a split, that may be an ancestor."""
        if key in self.indexes:
            return key
        if len(self._names) != len(self.indexes):
            self._names = sorted(self.indexes)
        position = bisect_right(self._names, key) - 1
        if position < 0:
            return None
        name = self._names[position]
        end = self.ends[name]
        return name if not end or key < end else None

    def at(self, key: bytes) -> Index:
        name = self.name_of(key)
        return NO_LIMIT if name is None else self.indexes[name]

    def limit(self, name: bytes, end: bytes, index: Index) -> None:
        """Add a shard at ``index``, or lower it to that."""
        if index < self.indexes.get(name, NO_LIMIT):
            self.indexes[name], self.ends[name] = index, end
            self.changes += 1

    def add_hold(self, name: bytes, transaction: TransactionId, index: Index) -> None:
        self.held[transaction] = None
        self.oldest_holds[name] = min(index, self.oldest_holds.get(name, NO_LIMIT))
        self.changes += 1

    def has(self, transaction: TransactionId, lock_point: LockPoint) -> bool:
        if transaction in self.held:
            return False
        return all(index <= self.at(name) for name, index in lock_point)

    def covers(self, needs: ByName) -> bool:
        """Returns whether parts of which only the ``needs`` are known are certainly all in the cut."""
        return not self.unmet(needs)

    def unmet(self, needs: ByName) -> ByName:
        """For each of ``needs`` that the cut does not cover, return the highest need that it would cover."""
        unmet: ByName = {}
        for key, index in needs.items():
            covered = self.covered_need(key)
            if index > covered:
                unmet[key] = covered
        return unmet

    def covered_need(self, key: bytes, own: bytes | None = None) -> Index:
        """Return the highest need for the name ``key`` that the cut covers.

        The holds of the shard ``own`` are ignored, because that shard has written the parts.
        """
        name = self.name_of(key)
        if name is None:
            return NO_LIMIT
        index = self.indexes[name]
        return index if name == own else min(index, self.oldest_holds.get(name, NO_LIMIT) - 1)

    def meet(self, other: Cut) -> None:
        """Include only what ``other`` includes too."""
        for name, index in other.indexes.items():
            self.limit(name, other.ends[name], index)
        self.held.update(other.held)
        for name, index in other.oldest_holds.items():
            self.oldest_holds[name] = min(index, self.oldest_holds.get(name, NO_LIMIT))


def raise_needs(needs: ByName, lock_point: LockPoint) -> None:
    for name, index in lock_point:
        if index > needs.get(name, 0):
            needs[name] = index


def write_by_name(writer: Writer, numbers: ByName) -> None:
    writer.strings(list(numbers))
    writer.numbers(list(numbers.values()))


def read_by_name(reader: Reader) -> ByName:
    names, numbers = reader.strings(), reader.numbers()
    if len(names) != len(numbers):
        raise ValueError("the columns of a cut differ in length")
    return {name: numbers[position] for position, name in enumerate(names)}


def write_cut(writer: Writer, cut: Cut) -> None:
    write_by_name(writer, cut.indexes)
    writer.strings([cut.ends[name] for name in cut.indexes])
    writer.numbers([number for transaction in cut.held for number in (transaction[0], transaction[1])])
    write_by_name(writer, cut.oldest_holds)


def read_cut(reader: Reader) -> Cut:
    cut = Cut()
    cut.indexes = read_by_name(reader)
    ends, numbers = reader.strings(), reader.numbers()
    if len(ends) != len(cut.indexes) or len(numbers) % 2:
        raise ValueError("the columns of a cut differ in length")
    cut.ends = {name: ends[position] for position, name in enumerate(cut.indexes)}
    cut.held = {(numbers[position], numbers[position + 1]): None for position in range(0, len(numbers), 2)}
    cut.oldest_holds = read_by_name(reader)
    return cut
