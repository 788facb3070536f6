"""The order of an in-memory replica's keys, for its scans."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Collection
from typing import Final

from shardraft.shards.keyspace import KeyRange

EDITS_MAX: Final = 4096
"""How many keys may appear or disappear between two scans before the list is dropped. Sorting again costs as much."""


class SortedKeys:
    """A sorted list of a dictionary's keys. The first scan builds it, so a replica that never scans has none."""

    def __init__(self) -> None:
        self._keys: list[bytes] | None = None
        self._edits = 0

    def select(self, keys: Collection[bytes], wanted: KeyRange, limit: int | None, reverse: bool) -> list[bytes]:
        """Return the first ``limit`` of ``keys`` in ``wanted``. Each change of ``keys`` must have been recorded."""
        ordered = sorted(keys) if self._keys is None else self._keys
        self._keys, self._edits = ordered, 0
        first = bisect_left(ordered, wanted.start)
        end = bisect_left(ordered, wanted.end, first) if wanted.end else len(ordered)
        count = end - first if limit is None else min(limit, end - first)
        return ordered[end - count : end][::-1] if reverse else ordered[first : first + count]

    def record(self, key: bytes, exists: bool) -> None:
        """Record that ``key`` has appeared or disappeared."""
        ordered = self._keys
        if ordered is None:
            return
        self._edits += 1
        if self._edits > EDITS_MAX:
            self._keys = None
        elif exists:
            insort(ordered, key)
        else:
            del ordered[bisect_left(ordered, key)]
