"""A shard's load at its leader, and a boundary that divides that load evenly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.shards.boundaries import MiddleFinder
from shardraft.shards.keyspace import Partitioning
from shardraft.shards.splits import BOUNDARY_BYTES_MAX
from shardraft.types import Term

SAMPLES_MAX: Final = 64
"""Keys kept per shard, one from each of the latest requests."""
HALF_SHARE_MIN: Final = 4
"""A boundary divides the load if each side gets at least one operation in this many."""


class Load:
    """Counts operations in windows, at a constant cost per request.

    The samples of one window propose a boundary, and the requests of the next window test it. One hot key, and keys
    that only ascend, fail that test, because all later requests fall on one side.
    """

    def __init__(self) -> None:
        self.operations = 0
        """All that this replica has taken as a leader."""
        self.per_second: int | None = None
        """In the last complete window; None before that."""
        self.boundary = b""
        """Empty unless it divided the load of that window."""
        self._samples: list[bytes] = [b""] * SAMPLES_MAX
        self._requests = 0
        self._candidate = b""
        self._below = 0
        self._above = 0
        self._leadership: tuple[Term, bytes] | None = None
        self._began_us = 0
        self._operations_before = 0

    def note(self, keys: Sequence[bytes]) -> None:
        """Count a request for keys of this shard."""
        count = len(keys)
        if not count:
            return
        self.operations += count
        self._requests += 1
        key = keys[self._requests % count]  # Not always the first: clients may sort their batches.
        self._samples[self._requests % SAMPLES_MAX] = key if len(key) <= BOUNDARY_BYTES_MAX else b""
        if key < self._candidate:
            self._below += count
        else:
            self._above += count

    def review(
        self, leadership: tuple[Term, bytes] | None, partitioning: Partitioning, window_us: int, now_us: int
    ) -> None:
        """End the window if it is complete.

        ``leadership`` is the term and the end of the range, or None at a follower. A change makes the load unknown.
        """
        if leadership != self._leadership:
            self._leadership, self.per_second, self.boundary, self._candidate = leadership, None, b"", b""
        elif leadership is not None and now_us - self._began_us >= window_us:
            self.per_second = (self.operations - self._operations_before) * 1_000_000 // (now_us - self._began_us)
            tested = self._below + self._above
            is_even = tested >= SAMPLES_MAX and HALF_SHARE_MIN * min(self._below, self._above) >= tested
            self.boundary = self._candidate if is_even else b""
            self._candidate = self._middle_of_samples(partitioning)
        else:
            return
        self._began_us, self._operations_before = now_us, self.operations
        self._below = self._above = 0
        self._samples = [b""] * SAMPLES_MAX

    def _middle_of_samples(self, partitioning: Partitioning) -> bytes:
        finder = MiddleFinder(partitioning)
        for key in sorted([each for each in self._samples if each]):
            finder.add(key, 1)
        return finder.middle()[0]
