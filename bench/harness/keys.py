"""Generates 16-byte keys and 256-byte values, and checks whether a value that was read is valid."""

from __future__ import annotations

from collections import OrderedDict
from itertools import count

import attrs

KEY_BYTES = 16
VALUE_BYTES = 256
_REPEATS = VALUE_BYTES // KEY_BYTES
_SCATTER = 0x9E3779B97F4A7C15
"""An odd multiplier: multiplication modulo 2**64 is then a bijection, and it scatters consecutive numbers."""
_MASK = (1 << 64) - 1


def key_of(number: int) -> bytes:
    """Return the key with this number. Consecutive numbers give distant keys, so that writes hit random pages."""
    return b"%016x" % (number * _SCATTER & _MASK)


def value_of(key: bytes) -> bytes:
    """Return the expected value of a key that is written only once."""
    return key * _REPEATS


class Keys:
    """A source of unique keys, shared by all rows of a block."""

    def __init__(self) -> None:
        self.next_number = 0

    def take(self) -> bytes:
        """Return a new key."""
        number = self.next_number
        self.next_number = number + 1
        return key_of(number)


def spread(numbers: range, count_max: int) -> list[int]:
    """Return at most ``count_max`` evenly spaced elements of ``numbers``, including the first and the last."""
    if len(numbers) <= count_max:
        return list(numbers)
    return [numbers[index * (len(numbers) - 1) // (count_max - 1)] for index in range(count_max)]


@attrs.frozen(slots=True)
class Write:
    """One write that the ``Ledger`` tracks. Writes are numbered in the order in which they start."""

    number: int
    key: bytes
    settled_below: int
    """Every write with a lower number than this was acknowledged before this write started."""

    @property
    def value(self) -> bytes:
        """The value to write: the write's number followed by the repeated key, so that a read identifies both."""
        return b"%016x" % self.number + self.key * (_REPEATS - 1)


class Ledger:
    """Tracks which values a read may return for keys that are overwritten repeatedly.

    If write A was acknowledged before write B of the same key started, no read that starts after B's acknowledgement
    may return A. A key's *floor* is the write number below which all its writes are superseded in this way.
    """

    def __init__(self) -> None:
        self._numbers = count(1)
        self._in_flight: OrderedDict[int, None] = OrderedDict()
        self._floors: dict[bytes, int] = {}
        self._highest = 0

    def begin(self, key: bytes) -> Write:
        number = self._highest = next(self._numbers)
        settled_below = next(iter(self._in_flight), number)
        self._in_flight[number] = None
        return Write(number, key, settled_below)

    def end(self, write: Write) -> None:
        """Record that ``write`` was acknowledged."""
        del self._in_flight[write.number]
        floors, key = self._floors, write.key
        # Writes that were acknowledged before this write started must not be read again.
        if write.settled_below > floors.get(key, 0):
            floors[key] = write.settled_below

    def floor(self, key: bytes) -> int:
        """Return the lowest write number that a read of ``key`` may return. Call this before starting the read."""
        return self._floors.get(key, 0)

    def keys(self) -> list[bytes]:
        """All keys with an acknowledged write."""
        return list(self._floors)

    def may_hold(self, key: bytes, value: bytes | None, floor: int) -> bool:
        """Returns whether a read that started when the key's floor was ``floor`` may return ``value``."""
        if value is None or len(value) != VALUE_BYTES or value[KEY_BYTES:] != key * (_REPEATS - 1):
            return False
        try:
            number = int(value[:KEY_BYTES], 16)
        except ValueError:
            return False
        return floor <= number <= self._highest
