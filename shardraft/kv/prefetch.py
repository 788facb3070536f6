"""Reads the stored keys of an entry, and counts its ranges, over several turns, before the entry is applied.

A keep, a delete or a condition needs only a key's revision and expiry time, but verifying those means reading the whole
value. A small entry can name gigabytes of values, or a thousand keys that are not cached, and reading them in one turn
would stop the host's heartbeats.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from shardraft.kv.buffer import WriteBuffer
from shardraft.kv.commands import ANY_REVISION, CHECK_RANGE, PUT, Batch, Expiring, Stored
from shardraft.kv.counters import parse_counter
from shardraft.kv.ranges import decode_query
from shardraft.kv.renewals import REWRITTEN_VALUE_BYTES_MAX
from shardraft.kv.walk import KeyCount
from shardraft.octets.functions import is_all
from shardraft.shards.keyspace import SLOT_BYTES

if TYPE_CHECKING:
    from shardraft.kv.state_machine import ShardStateMachine

PREFETCH_OPERATIONS_MIN: Final = 2
"""The fewest operations for which a batch is always prefetched. A single one is applied at once if time remains."""
PREFETCH_TURN_BYTES_MAX: Final = 8 << 20
"""Bytes of values that a shard prefetches in one turn."""
READ_BYTES_MAX: Final = 512 << 10
"""Bytes of values that are read from the store at a time, and so are in memory together."""
_UNLIMITED_BYTES: Final = 1 << 60
COUNT_TURN_BYTES_MAX: Final = 1 << 20
"""The work after which a shard starts counting no further range in this turn, as a number of bytes copied."""
_PROBE_ROWS: Final = 256
"""The expiry rows that ``probe_due_keys`` reads at a time."""
_RANGE_BYTES: Final = 4 << 10
"""The fixed cost of counting a range, even an empty one."""


def keys_read_by(batch: Batch) -> Sequence[bytes]:
    """Return the keys that applying ``batch`` looks up: all except those of unconditional plain puts."""
    kinds, conditions = batch.kinds, batch.conditions
    if not conditions and is_all(kinds, PUT):
        return ()
    if PUT not in kinds:
        return batch.keys
    return [
        key
        for index, key in enumerate(batch.keys)
        if kinds[index] != PUT or (conditions and conditions[index] != ANY_REVISION)
    ]


class Prefetch:
    """The values read ahead for the next entry. They stay valid, because nothing else is applied before that entry.

    With ``bytes_max``, reading ends after that many bytes of values, and all values are retained unchanged.
    """

    def __init__(self, keys: Sequence[bytes], buffer: WriteBuffer, bytes_max: int | None = None) -> None:
        self.found: dict[bytes, Stored | None] = {}
        """The prefetched value of each key, or None if the key is absent.

        Large values may be replaced by placeholders, so this must never be used to answer a client's read.
        """
        self._unread: list[bytes] = list(dict.fromkeys(buffer.missing(keys)))
        self._bytes_left = _UNLIMITED_BYTES if bytes_max is None else bytes_max
        self._uses_placeholders = bytes_max is None

    def advance(self, machine: ShardStateMachine) -> bool:
        """Read one turn's worth of keys. Returns whether reading has ended."""
        bytes_left_min = self._bytes_left - PREFETCH_TURN_BYTES_MAX
        while self._unread and self._bytes_left > bytes_left_min and not machine.time_slice.is_over:
            self._add(machine.get_flushed(self._unread, min(self._bytes_left, READ_BYTES_MAX) - 1))
        return not self._unread

    def _add(self, values: list[Stored | None]) -> None:
        keys, count, read_bytes = self._unread, len(values), 0
        for index, stored in enumerate(values):
            value_bytes = 0 if stored is None else len(stored.value)
            read_bytes += value_bytes
            if stored is None or value_bytes <= REWRITTEN_VALUE_BYTES_MAX or not self._uses_placeholders:
                self.found[keys[index]] = stored
            # A large value that is a number is not cached: an ``ADD`` needs its content, which a placeholder lacks.
            elif parse_counter(stored.value) is None:
                self.found[keys[index]] = _with_placeholder(stored)
        self._bytes_left -= read_bytes
        self._unread = keys[count:] if self._bytes_left > 0 else []


def probe_due_keys(machine: ShardStateMachine, until_ms: int, rows_max: int, bytes_max: int) -> int:
    """Read the keys of the first ``rows_max`` flushed expiry rows that are due, to find out how slow that is.

    Returns the number of rows that were read when the time slice ended, or ``rows_max`` if it did not end.
    """
    expiries, rows = machine.expiries, 0
    while rows < rows_max and bytes_max > 0 and not machine.time_slice.is_over:
        high = min(rows + _PROBE_ROWS, rows_max)
        expiries.prefetch(until_ms, high, machine.key_range)
        keys = expiries.prefetched_keys(until_ms, rows, high)
        if not keys:
            break
        found = machine.get_many(keys, min(bytes_max, READ_BYTES_MAX))
        rows += len(found)
        bytes_max -= sum([len(stored.value) for stored in found if stored is not None])
    return rows if machine.time_slice.is_over else rows_max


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

    def finish(self, machine: ShardStateMachine) -> None:
        """Count the remaining keys however long that takes, because an entry cannot pause while it is being applied."""
        time_slice, was_over = machine.time_slice, False
        while self.holds is None:
            if time_slice.is_over:
                was_over = True
                time_slice.begin()  # Otherwise each step would count a single key.
            self.advance(machine)
        if was_over:
            time_slice.is_over = True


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
                if check.holds is None and self.spent_bytes < spent_max and not machine.time_slice.is_over:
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
            check.finish(machine)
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
