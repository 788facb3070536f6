"""Measures a shard's load at its leader, and finds a boundary that divides that load evenly."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.shards.boundaries import MiddleFinder
from shardraft.shards.keyspace import Partitioning
from shardraft.shards.splits import BOUNDARY_BYTES_MAX
from shardraft.types import Term

SAMPLES_MAX: Final = 64
"""The number of keys sampled per shard, one from each of the latest requests."""
HALF_SHARE_MIN: Final = 4
"""A boundary divides the load well enough if each side gets at least 1 / ``HALF_SHARE_MIN`` of the operations."""


class Load:
    """Counts a shard's operations in time windows, at a constant cost per request.

    The keys sampled in one window yield a candidate boundary, and the requests of the next window test it. A single hot
    key, or ascending keys, fail that test, because all later requests fall on one side.
    """

    def __init__(self) -> None:
        self.operations = 0
        """The total number of operations that this replica has received as the leader."""
        self.per_second: int | None = None
        """Operations per second in the last complete window. None until a window is complete."""
        self.boundary = b""
        """A split boundary that divided the load of the last complete time window evenly. Empty if none was found."""
        self._samples: list[bytes] = [b""] * SAMPLES_MAX
        self._requests = 0
        self._candidate = b""
        self._below = 0
        self._above = 0
        self._leadership: tuple[Term, bytes] | None = None
        self._began_us = 0
        self._operations_before = 0

    def record(self, keys: Sequence[bytes]) -> None:
        """Count a request for ``keys``, and sample one of them."""
        count = len(keys)
        if not count:
            return
        self.operations += count
        self._requests += 1
        key = keys[self._requests % count]  # Vary the sampled position, because clients may sort their batches.
        self._samples[self._requests % SAMPLES_MAX] = key if len(key) <= BOUNDARY_BYTES_MAX else b""
        if key < self._candidate:
            self._below += count
        else:
            self._above += count

    def review(
        self, leadership: tuple[Term, bytes] | None, partitioning: Partitioning, window_us: int, now_us: int
    ) -> None:
        """If the current window is complete, update ``per_second`` and ``boundary`` and start the next window.

        ``leadership`` is the leader's term and the end of its key range, or None on a follower. If it has changed, the
        previous results are discarded.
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
