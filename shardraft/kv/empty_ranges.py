"""Ranges of user keys in which a hash-partitioned shard is known to have no live key.

A consumer of a queue lists its first key, deletes it, and lists again. Deletions stay in the write buffer and in runs
until those are merged, so each list would skip more of them. A walk therefore records the range that it has skipped,
and the next walk begins after it.
"""

from __future__ import annotations

from typing import Final

from shardraft.shards.keyspace import SLOT_BYTES, KeyRange

EMPTY_RANGES_MAX: Final = 4
"""The most ranges that a shard retains for each direction. Each costs every put a comparison."""


class EmptyRanges:
    """The empty ranges that walks in one direction have skipped in one shard, oldest first."""

    __slots__ = ("_reverse", "ranges")

    def __init__(self, reverse: bool) -> None:
        self._reverse = reverse
        self.ranges: list[KeyRange] = []

    def find(self, within: KeyRange) -> KeyRange | None:
        """Return a range that a walk over ``within`` begins in, or just after."""
        head = within.end if self._reverse else within.start
        for each in self.ranges:
            if self._reverse and not within.end:
                if not each.end:
                    return each
            elif each.start <= head and (not each.end or head <= each.end):
                return each
        return None

    def add(self, empty: KeyRange) -> None:
        """Record that ``empty`` has no live key, joining it to the range that it continues."""
        known = self.find(empty)
        if known is not None:
            self.ranges.remove(known)
            end = max(known.end, empty.end) if known.end and empty.end else b""
            empty = KeyRange(min(known.start, empty.start), end)
        elif len(self.ranges) == EMPTY_RANGES_MAX:
            del self.ranges[0]
        self.ranges.append(empty)

    def exclude(self, routing_key: bytes) -> None:
        """Shorten the ranges that contain a key that was written, to the part that a walk reads before that key."""
        key = routing_key[SLOT_BYTES:]
        for each in self.ranges:
            if each.holds(key):
                kept = [other for other in self.ranges if not other.holds(key)]
                if self._reverse:
                    kept.append(KeyRange(key + b"\0", each.end))
                elif key > each.start:
                    kept.append(KeyRange(each.start, key))
                self.ranges = kept
                return
