"""Estimates the size of a shard's keys and records from its write buffer. The estimate is not replicated.

The bytes that are written are known exactly. Knowing the bytes that they replace would cost every write a read, so they
are estimated from a sample of the changed keys. That is exact if all keys are new, or keep their size.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final

from shardraft.kv.buffer import ENTRY_BYTES, Layer
from shardraft.kv.time_slice import UNLIMITED, TimeSlice

SAMPLE_SHARE: Final = 16
SAMPLE_KEYS_MIN: Final = 4
SAMPLE_KEYS_MAX: Final = 64
"""One in ``SAMPLE_SHARE`` of the newly changed keys is looked up, within these limits."""
_GOLDEN_RATIO: Final = 40_503
"""The fractional part of the golden ratio in units of 2**-16. Its multiples follow no period of a workload's keys."""


class SizeEstimate:
    """The size of a shard: a base, which comes from a measurement or a guess, plus the growth since."""

    def __init__(self, size_bytes: int | None) -> None:
        self.growth_bytes = 0
        """The net growth of the shard, as of the last ``update``. It is negative if more was deleted than written."""
        self.buffered_bytes = 0
        """The part of ``growth_bytes`` that is in the write buffer's active layer."""
        self.guessed_bytes: int | None = None
        """The size at the time of ``guess``, or None if the base is exact or unknown."""
        self.replaced_bytes = 0
        """The bytes that were overwritten or deleted since the base was set."""
        self.variance = 0
        """The variance of the sampling error since the base was set, in bytes squared."""
        self._base_bytes = size_bytes
        self._other_half: SizeEstimate | None = None
        """The other half of a split, until either is corrected. It gets the opposite correction, so the sum stays."""
        self._seen_keys = 0
        self._seen_bytes = 0
        """The number of keys in the active layer at the last ``update``, and its ``live_bytes``."""
        self._samples = 0

    @property
    def size_bytes(self) -> int | None:
        """The size as of the last ``update``, or None if there is no base."""
        return None if self._base_bytes is None else max(0, self._base_bytes + self.growth_bytes)

    def correct(self, size_bytes: int) -> None:
        """Set the size as of the last ``update``, from a measurement."""
        if self._other_half is not None and self._base_bytes is not None:
            self._other_half._shift(self._base_bytes + self.growth_bytes - size_bytes)
        self._set(size_bytes, is_guess=False)

    def _shift(self, size_bytes: int) -> None:
        if self._base_bytes is not None:
            self._base_bytes += size_bytes

    def guess(self, size_bytes: int) -> None:
        """Like ``correct``, but for a size that may be far off."""
        self._set(size_bytes, is_guess=True)

    def _set(self, size_bytes: int, *, is_guess: bool) -> None:
        self._base_bytes, self.guessed_bytes = size_bytes - self.growth_bytes, size_bytes if is_guess else None
        self.replaced_bytes = self.variance = 0
        if self._other_half is not None:
            self._other_half._other_half = None
            self._other_half = None

    def divide(self, parent_weight: int, child_weight: int) -> SizeEstimate:
        """Share the size between the halves of a split by their weights, and return the child's estimate."""
        child, size_bytes = SizeEstimate(None), self.size_bytes
        if size_bytes is not None:
            child_bytes = size_bytes * child_weight // (parent_weight + child_weight)
            child.guess(child_bytes)
            self.guess(size_bytes - child_bytes)
            self._other_half, child._other_half = child, self
        return child

    def start_layer(self) -> None:
        """Record that a flush has replaced the active layer with an empty one."""
        self.buffered_bytes = self._seen_keys = self._seen_bytes = 0

    def update(self, layer: Layer, former_bytes: Callable[[bytes], int], time_slice: TimeSlice = UNLIMITED) -> None:
        """Add the changes of the active ``layer`` since the last call.

        ``former_bytes`` returns the size that a key and its record had before the layer changed them, or 0. The
        sample is smaller if ``time_slice`` ends.
        """
        fresh, live_bytes = len(layer.changes) - self._seen_keys, layer.live_bytes()
        replaced_bytes = self._replaced_by(layer, fresh, former_bytes, time_slice) if fresh else 0
        growth_bytes = live_bytes - self._seen_bytes - replaced_bytes
        self.growth_bytes += growth_bytes
        self.buffered_bytes += growth_bytes
        self.replaced_bytes += replaced_bytes
        self._seen_keys, self._seen_bytes = len(layer.changes), live_bytes

    def _replaced_by(
        self, layer: Layer, fresh: int, former_bytes: Callable[[bytes], int], time_slice: TimeSlice
    ) -> int:
        """Estimate the former size of the ``fresh`` keys that were added to ``layer`` last."""
        changes = layer.changes
        keys = list(islice(reversed(changes), fresh))
        count = min(max(fresh // SAMPLE_SHARE, SAMPLE_KEYS_MIN), SAMPLE_KEYS_MAX)
        sample = keys
        if fresh > count:
            numbers = range(self._samples, self._samples + count)
            self._samples += count
            sample = [keys[(number * _GOLDEN_RATIO & 0xFFFF) * fresh >> 16] for number in numbers]
        before: list[int] = []
        for key in sample:
            if not time_slice.count_read() and before:
                break
            before.append(former_bytes(key))
            time_slice.count_bytes(before[-1])
        count, before_bytes = len(before), sum(before)
        sample = sample[:count]
        if count == fresh or not before_bytes:
            return before_bytes
        if all(changes[key] is not None for key in sample):
            # Scale by bytes and not by keys, so that overwrites of values of different sizes cause no error.
            weights = [len(key) + len(changes[key] or b"") for key in sample]
            total_weight = _latest_bytes(layer, keys)
        else:
            weights, total_weight = [1] * count, fresh
            # Even if all sampled keys agree, others may not have existed. So assume an error of one sampled key.
            missed_bytes = before_bytes * fresh // (count * count)
            self.variance += missed_bytes * missed_bytes
        sample_weight = sum(weights)
        errors = [size - before_bytes * weight // sample_weight for size, weight in zip(before, weights, strict=True)]
        self.variance += sum([error * error for error in errors]) * fresh * fresh // (count * count)
        return before_bytes * total_weight // sample_weight


def _latest_bytes(layer: Layer, keys: list[bytes]) -> int:
    """Return the size of ``keys``, which were added to ``layer`` last, and of their records."""
    if len(keys) == len(layer.changes):
        return layer.size_bytes - ENTRY_BYTES * len(keys)  # The common case under heavy load needs no pass.
    records = filter(None, islice(reversed(layer.changes.values()), len(keys)))
    return sum(map(len, keys)) + sum(map(len, records))
