"""Measures a shard's load at its leader, and finds a boundary at which a split would reduce that load.

A scan is sampled at the last key of its page. Transactions across shards count as load, and against a boundary that
divides their keys. A shard's load is unknown for one window after an election or a split, and meanwhile nothing is
split or moved for load.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from shardraft.kv.commands import Batch
from shardraft.shards.boundaries import boundary_between
from shardraft.shards.keyspace import KeyRange, Partitioning
from shardraft.shards.splits import BOUNDARY_BYTES_MAX
from shardraft.types import Term

SAMPLES_MAX: Final = 64
"""The number of samples per shard, one from each of the latest requests."""
HALF_SHARE_MIN: Final = 4
"""A split must reduce the work of the busier half by at least 1 / ``HALF_SHARE_MIN`` of the shard's work."""
DIVIDED_COST: Final = 10
"""An atomic batch costs about this many times as much once a split has turned it into a transaction across shards."""
WINDOWS_MIN: Final = 3
"""A boundary must pass its test in this many consecutive windows, because a split cannot be undone."""


def _gain(below: int, above: int, divided: int) -> int:
    """Return by how many operations a split relieves the busier half, which does half of the divided work."""
    return min(below, above) + divided - DIVIDED_COST * divided // 2


class _Candidate:
    """A possible boundary, and the operations of the current window on each side of it.

    ``low`` and ``high`` are the sampled keys next to the boundary. An operation between them counts for neither side,
    because its key may be moving towards the boundary, like the head of a queue, and would soon cross it.
    """

    def __init__(self, low: bytes, boundary: bytes, high: bytes) -> None:
        self.boundary = boundary
        self.windows_passed = 0
        self._low = low
        self._high = high
        self._total = self._below = self._above = self._divided = 0

    def count(self, first: bytes, last: bytes, operations: int) -> None:
        """Count ``operations`` whose keys reach from ``first`` to ``last``, and should stay in one shard."""
        self._total += operations
        if first < self.boundary <= last:
            self._divided += operations
        elif first <= self._low:
            self._below += operations
        elif last >= self._high:
            self._above += operations

    def end_window(self) -> bool:
        """Start counting for the next window. Returns whether the boundary has passed its test in this one."""
        gain, total = _gain(self._below, self._above, self._divided), self._total
        self._total = self._below = self._above = self._divided = 0
        if total < SAMPLES_MAX or HALF_SHARE_MIN * gain < total:
            return False
        self.windows_passed += 1
        return True


def _best_candidate(samples: Sequence[tuple[bytes, bytes]], partitioning: Partitioning) -> _Candidate | None:
    """Return the boundary with the highest gain for ``samples``, each a first and a last key; None if none gains."""
    firsts, lasts = sorted([first for first, _ in samples]), sorted([last for _, last in samples])
    keys = sorted({*firsts, *lasts})
    gains: list[tuple[int, int]] = []
    for index in range(len(keys) - 1):
        below, above = bisect_right(lasts, keys[index]), len(samples) - bisect_right(firsts, keys[index])
        gains.append((_gain(below, above, len(samples) - below - above), index))
    for gain, index in sorted(gains, reverse=True):
        if gain <= 0:
            break
        boundary = boundary_between(keys[index], keys[index + 1], partitioning)
        if 0 < len(boundary) <= BOUNDARY_BYTES_MAX:
            return _Candidate(keys[index], boundary, keys[index + 1])
    return None


class Load:
    """Counts a shard's operations in time windows, and takes one sample of each request.

    The samples of one window yield a candidate boundary, and the requests of the following windows test it. One hot
    key, ascending keys, a queue, and batches that span the boundary all fail that test.
    """

    def __init__(self) -> None:
        self.operations = 0
        """The total number of operations that this replica has received as the leader."""
        self.per_second: int | None = None
        """Operations per second in the last complete window. None until a window is complete."""
        self._samples: dict[int, tuple[bytes, bytes]] = {}
        """The first and last key of the latest samples of this window, by request number modulo ``SAMPLES_MAX``."""
        self._requests = 0
        self._candidate: _Candidate | None = None
        self._leadership: tuple[Term, bytes] | None = None
        self._began_us = 0
        self._operations_before = 0

    @property
    def boundary(self) -> bytes:
        """The split boundary that has passed its test in the last ``WINDOWS_MIN`` windows. Empty if there is none."""
        candidate = self._candidate
        return b"" if candidate is None or candidate.windows_passed < WINDOWS_MIN else candidate.boundary

    def record(self, keys: Sequence[bytes]) -> None:
        """Count a request for ``keys`` that are independent of each other, and sample one of them."""
        count = len(keys)
        if count:
            self.operations += count
            key = keys[self._requests % count]  # Vary the sampled position, because clients may sort their batches.
            self.sample(key, key, count)

    def record_batch(self, batch: Batch) -> None:
        """Count a batch for this shard alone, and sample one key, or one group of keys that is written atomically."""
        keys, groups = batch.keys, batch.groups
        if not keys or not (batch.atomic or groups):
            self.record(keys)
            return
        self.operations += len(keys)
        if groups:
            index = self._requests % len(groups)
            start = sum(groups[:index])
            keys = keys[start : start + groups[index]]
        self.sample(min(keys), max(keys), len(batch.keys))

    def record_transaction(self, keys: Sequence[bytes], key_range: KeyRange) -> None:
        """Count a transaction across shards. It is not sampled, but counts against a boundary that divides its keys."""
        self.operations += len(keys)
        candidate = self._candidate
        if candidate is None:
            return
        own = [key for key in keys if key_range.holds(key)]
        if own and min(own) < candidate.boundary <= max(own):
            candidate.count(min(own), max(own), len(own))

    def sample(self, first: bytes, last: bytes, operations: int) -> None:
        """Record the keys from ``first`` to ``last`` as the sample of a request that is already counted."""
        self._requests += 1
        self._samples[self._requests % SAMPLES_MAX] = first, last
        if self._candidate is not None:
            self._candidate.count(first, last, operations)

    @property
    def window_operations(self) -> int:
        """The number of operations in the current window so far."""
        return self.operations - self._operations_before

    def review(
        self,
        leadership: tuple[Term, bytes] | None,
        partitioning: Partitioning,
        window_us: int,
        now_us: int,
        may_search: bool = True,
    ) -> bool:
        """If the current window is complete, update ``per_second`` and ``boundary`` and start the next window.

        ``leadership`` is the leader's term and the end of its key range, or None on a follower. If it has changed, the
        previous results are discarded. Returns whether it has searched the samples for a new candidate.
        """
        searches = False
        if leadership != self._leadership:
            self._leadership, self.per_second, self._candidate = leadership, None, None
        elif leadership is not None and now_us - self._began_us >= window_us:
            operations = self.window_operations
            self.per_second = operations * 1_000_000 // (now_us - self._began_us)
            if operations < SAMPLES_MAX:
                self._candidate = None
            elif self._candidate is None or not self._candidate.end_window():
                searches = may_search
                self._candidate = _best_candidate(list(self._samples.values()), partitioning) if searches else None
        else:
            return False
        self._began_us, self._operations_before = now_us, self.operations
        self._samples = {}
        return searches
