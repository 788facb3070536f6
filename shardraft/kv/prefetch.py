"""Reads the stored keys of a batch, and counts its ranges, over several turns, before the batch is applied.

A keep, a delete or a condition needs only a key's revision and expiry time, but verifying those means reading the whole
value. A small entry can name gigabytes of values, and reading them in one turn would stop the host's heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from shardraft.kv.buffer import MISSING, WriteBuffer
from shardraft.kv.commands import ANY_REVISION, CHECK_RANGE, PUT, Batch, Expiring, Stored
from shardraft.kv.counters import parse_counter
from shardraft.kv.ranges import decode_query
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX
from shardraft.kv.walk import KeyCount
from shardraft.shards.keyspace import SLOT_BYTES

if TYPE_CHECKING:
    from shardraft.kv.machine import ShardStateMachine

PREFETCH_OPERATIONS_MIN: Final = 9
"""The fewest operations for which a batch is prefetched. A smaller batch cannot read enough to stall a turn."""
PREFETCH_TURN_BYTES_MAX: Final = 8 << 20
"""Bytes of values that a shard prefetches in one turn."""
COUNT_TURN_BYTES_MAX: Final = 1 << 20
"""The work after which a shard starts counting no further range in this turn, as a number of bytes copied."""
_RANGE_BYTES: Final = 4 << 10
"""The fixed cost of counting a range, even an empty one."""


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


class _RangeCheck:
    """One ``CHECK_RANGE`` operation, and the progress of counting its keys."""

    def __init__(self, key: bytes, value: bytes, expected: int) -> None:
        self.holds: bool | None = None
        """Whether the check succeeds; None until that is known."""
        self._query = query = decode_query(key, value)
        self._expected = expected
        # One key more than expected decides the outcome, however large the range has become.
        self._count = KeyCount(query.within or query.span, 0 if query.within is None else SLOT_BYTES, expected + 1)

    def advance(self, machine: ShardStateMachine) -> int:
        """Count for at most one turn, and return the cost in bytes."""
        if not self._query.is_inside(machine.key_range):
            self.holds = False  # A split has moved part of the range, and this shard cannot see inserts into that part.
            return 0
        count, before = self._count, self._count.spent_bytes
        if count.advance(machine, self._query.span):
            self.holds = count.count == self._expected
        return _RANGE_BYTES + count.spent_bytes - before


class RangeCounts:
    """The range checks of the next entry. They are valid only until a key of the shard changes.

    Replicas need different numbers of turns, depending on their indexes and deleted rows, but get the same outcomes.
    """

    def __init__(self) -> None:
        self.spent_bytes = 0
        self._checks: dict[tuple[bytes, bytes, int], _RangeCheck] = {}

    def advance(self, machine: ShardStateMachine, batches: list[Batch]) -> bool:
        """Do one turn's work. Returns whether ``first_failed`` can answer for all ``batches`` without counting."""
        spent_max = self.spent_bytes + COUNT_TURN_BYTES_MAX
        for batch in batches:
            for index in range(batch.kinds.count(CHECK_RANGE)):
                if not machine.key_range.holds(batch.keys[index]):
                    continue  # A coordinator's batch also has the checks of other shards.
                check = self._check(batch, index)
                if check.holds is None and self.spent_bytes < spent_max:
                    self.spent_bytes += check.advance(machine)
                if check.holds is None:
                    return False
                if not check.holds:
                    break
        return True

    def first_failed(self, machine: ShardStateMachine, batch: Batch) -> int:
        """Return the index of the first range check of ``batch`` that fails, or -1. Finishes any remaining counting."""
        for index in range(batch.kinds.count(CHECK_RANGE)):
            check = self._check(batch, index)
            while check.holds is None:
                check.advance(machine)
            if not check.holds:
                return index
        return -1

    def _check(self, batch: Batch, index: int) -> _RangeCheck:
        operation = batch.keys[index], batch.values[index], batch.conditions[index]
        if operation not in self._checks:
            self._checks[operation] = _RangeCheck(operation[0], operation[1], operation[2])
        return self._checks[operation]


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
