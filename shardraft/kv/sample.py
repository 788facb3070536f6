"""A weighted sample of a shard's keys, which gives its size and its middle without reading it. It is not replicated.

A key's *weight* is the size of the rows that it stands for. New rows are divided into groups of about one *unit* of
bytes. Each group is represented by one of its keys, chosen with a probability proportional to the size of its row. A
key that is overwritten or deleted leaves the sample with its weight, so no old row is ever read. The total is exact
while keys are only added, and otherwise right on average.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import attrs

from shardraft.kv.records import Record
from shardraft.octets.functions import crc32
from shardraft.shards.keyspace import KeyRange

UNIT_BYTES_MAX: Final = 256 << 10
"""The sample of a large shard grows with it, so that its parts still have good samples after many splits."""
RESOLUTION_MAX: Final = 1024
"""The default ``Sample.resolution``. After overwrites or deletes, it gives a standard error of at most about 3 %."""
COARSE_UNITS: Final = 16
"""A sample is *coarse* if its shard has fewer than this many of its units, as after a delete of nearly all keys."""


class Grouping:
    """Adds one key to ``weights`` for each group of items. ``key_of`` turns a chosen item into its key.

    Call ``end_group`` after the last item.
    """

    def __init__(
        self, weights: dict[bytes, int], unit_bytes: int, seed: bytes, key_of: Callable[[bytes], bytes] | None = None
    ) -> None:
        self._weights = weights
        self._unit_bytes = unit_bytes
        self._key_of = key_of
        self._random: int = crc32(seed) | 1
        self._chosen = b""
        self._group_bytes = 0

    def add(self, item: bytes, size_bytes: int) -> None:
        if size_bytes >= self._unit_bytes:
            self._keep(item, size_bytes)
            return
        # This runs for every written key, and xorshift is several times faster than a call of ``random``.
        random = self._random
        random ^= (random << 13) & 0xFFFF_FFFF
        random ^= random >> 17
        random ^= (random << 5) & 0xFFFF_FFFF
        self._random = random
        self._group_bytes += size_bytes
        if random % self._group_bytes < size_bytes:
            self._chosen = item
        if self._group_bytes >= self._unit_bytes:
            self.end_group()

    def end_group(self) -> None:
        if self._group_bytes:
            self._keep(self._chosen, self._group_bytes)
            self._group_bytes = 0

    def _keep(self, item: bytes, weight: int) -> None:
        self._weights[item if self._key_of is None else self._key_of(item)] = weight


@attrs.frozen(slots=True)
class Sample:
    """The sample of one state of a shard. It never changes, so any thread may read it."""

    weights: dict[bytes, int] = attrs.field(factory=dict)
    """The weight of each sampled routing key, in bytes."""
    size_bytes: int = 0
    """The sum of ``weights``, which estimates the size of the shard's keys and records."""
    unit_bytes: int = 0
    """The largest unit that was used, or 0 if the sample is exact: it has every key, with the size of its row."""
    resolution: int = RESOLUTION_MAX
    """The size of the shard in units, unless ``UNIT_BYTES_MAX`` applies. The sample has at most twice as many keys."""

    @property
    def is_coarse(self) -> bool:
        return self.size_bytes < COARSE_UNITS * self.unit_bytes

    def bytes_without(self, older: Mapping[bytes, Record | None], newer: Mapping[bytes, Record | None]) -> int:
        """Return the size of the rows that two sets of changes neither overwrite nor delete."""
        changed = (self.weights.keys() & older.keys()) | (self.weights.keys() & newer.keys())
        return self.size_bytes - sum([self.weights[key] for key in changed])

    def updated(self, changes: dict[bytes, Record | None], resolution: int = 0) -> Sample:
        """Return the sample after ``changes``, with a new ``resolution`` if given. An empty record is a deletion."""
        weights, size_bytes, resolution = self.weights.copy(), self.size_bytes, resolution or self.resolution
        for key in weights.keys() & changes.keys():
            size_bytes -= weights.pop(key)
        keys, seed = len(weights), b""
        for key, record in changes.items():
            if record:
                keys, size_bytes, seed = keys + 1, size_bytes + len(key) + len(record), record
        is_exact = not self.unit_bytes and keys <= 2 * resolution
        unit_bytes = 0 if is_exact else min(UNIT_BYTES_MAX, 1 + size_bytes // resolution)
        grouping = Grouping(weights, unit_bytes, seed[:4])  # A record begins with its checksum.
        for key, record in changes.items():
            if record:
                grouping.add(key, len(key) + len(record))
        grouping.end_group()
        if len(weights) > 2 * max(resolution, size_bytes // UNIT_BYTES_MAX):
            # Groups of adjacent keys hardly move the middle.
            weights = _regrouped(sorted(weights.items()), unit_bytes)
        return Sample(weights, size_bytes, max(self.unit_bytes, unit_bytes), resolution)

    def part(self, key_range: KeyRange) -> Sample:
        """Return the sample of the keys in ``key_range``."""
        weights = {key: weight for key, weight in self.weights.items() if key_range.holds(key)}
        return Sample(weights, sum(weights.values()), self.unit_bytes, self.resolution)

    def ascending(self) -> list[tuple[bytes, int]]:
        """Return the keys with their weights in ascending order. Many keys are grouped first, to bound the sorting."""
        weights = self.weights
        if len(weights) > 4 * RESOLUTION_MAX:
            weights = _regrouped(list(weights.items()), self.size_bytes // (4 * RESOLUTION_MAX))
        return sorted(weights.items())


def _regrouped(rows: list[tuple[bytes, int]], unit_bytes: int) -> dict[bytes, int]:
    weights: dict[bytes, int] = {}
    grouping = Grouping(weights, unit_bytes, rows[0][0] + b"%d" % unit_bytes)
    for key, weight in rows:
        grouping.add(key, weight)
    grouping.end_group()
    return weights


EMPTY_SAMPLE: Final = Sample()
