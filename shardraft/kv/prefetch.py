"""Reads the stored keys of a batch over several turns, before the batch is applied.

A keep, a delete or a condition needs only a key's revision and expiry time, but verifying those means reading the whole
value. A small entry can name gigabytes of values, and reading them in one turn would stop the host's heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from shardraft.kv.buffer import MISSING, WriteBuffer
from shardraft.kv.commands import ANY_REVISION, PUT, Batch, Expiring, Stored
from shardraft.kv.counters import parse_counter
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX

PREFETCH_OPERATIONS_MIN: Final = 9
"""The fewest operations for which a batch is prefetched. A smaller batch cannot read enough to stall a turn."""
PREFETCH_TURN_BYTES_MAX: Final = 8 << 20
"""Bytes of values that a shard prefetches in one turn."""


class Prefetch:
    """The values read ahead for the next entry. They stay valid, because nothing else is applied before that entry."""

    def __init__(self) -> None:
        self.found: dict[bytes, Stored | None] = {}
        """The prefetched value of each key, or None if the key is absent.

        Large values are replaced by placeholders, so this must never be used to answer a client's read.
        """
        self._next = 0

    def advance(self, batch: Batch, buffer: WriteBuffer, read: Callable[[bytes], Stored | None]) -> bool:
        """Read one turn's worth of keys. Returns whether all keys have been read."""
        bytes_left = PREFETCH_TURN_BYTES_MAX
        while self._next < len(batch.keys):
            if bytes_left <= 0:
                return False
            index, key = self._next, batch.keys[self._next]
            self._next += 1
            is_blind = batch.kinds[index] == PUT and (not batch.conditions or batch.conditions[index] == ANY_REVISION)
            if is_blind or key in self.found or buffer.find(key) is not MISSING:
                continue
            stored = read(key)
            bytes_left -= 0 if stored is None else len(stored.value)
            if stored is None or len(stored.value) <= REWRITTEN_VALUE_BYTES_MAX:
                self.found[key] = stored
            # A large value that is a number is not cached: an ``ADD`` needs its content, which a placeholder lacks.
            elif parse_counter(stored.value) is None:
                self.found[key] = _with_placeholder(stored)
        return True


def _with_placeholder(stored: Stored) -> Stored:
    """Return ``stored`` with its value replaced by a shared buffer of zeros, to save memory.

    The buffer has about the same size as the value, because a renewal uses that size to estimate the cost of a flush.
    """
    value = _zeros(1 << (len(stored.value) - 1).bit_length())
    if isinstance(stored, Expiring):
        return Expiring(stored.revision, value, stored.expires_ms)
    return Stored(stored.revision, value)


@lru_cache(maxsize=32)
def _zeros(size: int) -> bytes:
    return bytes(size)
