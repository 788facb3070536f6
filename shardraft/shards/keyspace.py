"""Slots, tags and ranges of routing keys (docs/protocol/routing.md, "Keys and shards").

The router converts a user's key into a *routing key*, and all layers below it use only routing keys. With hash
partitioning, the routing key is a big-endian two-byte slot followed by the user's key, so a range of slots is a range
of routing keys. With range partitioning, it is the user's key itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from functools import cache
from itertools import pairwise
from typing import Final

import attrs

from shardraft.octets.functions import are_within, tag_crc16

SLOT_BYTES: Final = 2
SLOTS_MAX: Final = 1 << (8 * SLOT_BYTES)
"""The most hash slots in a cluster, because the slot number must fit into the first two bytes of a routing key."""
LOCKS: Final = b".locks/"
"""The marker in the keys of locks. It precedes the lock's name with hash partitioning, and follows it with range
partitioning.
"""
RENEWAL_MARKER_SUFFIX: Final = b"~"
"""Follows the key of a claim in the key of its renewal marker (docs/protocol/locks.md)."""


def lock_key_heads(key: bytes, prefixes: tuple[bytes, ...]) -> list[bytes]:
    """Return how keys that resemble ``key`` begin, if they store a lock whose name or tag begins with a prefix."""
    if key.startswith(LOCKS):
        return [LOCKS + brace + prefix for prefix in prefixes for brace in (b"", b"{")]
    if key.startswith(b"{"):  # With range partitioning a lock's name comes first.
        name = key.partition(b"}")[0]
        if name[1:].startswith(prefixes):
            return [name + b"}" + LOCKS]
    return []


class Partitioning(IntEnum):
    """How user keys are converted to routing keys.

    It is fixed when the cluster is founded. Numbers are never reused.
    """

    HASH = 1
    """A two-byte slot, then the user's key (the default)."""
    RANGE = 2
    """The user's key itself."""

    @property
    def slot_bytes(self) -> int:
        """The length of the slot prefix of a routing key; 0 with range partitioning."""
        return SLOT_BYTES if self is Partitioning.HASH else 0


@attrs.frozen(slots=True)
class KeyRange:
    """The routing keys in [``start``, ``end``). An empty ``end`` is unbounded."""

    start: bytes = b""
    end: bytes = b""

    def holds(self, key: bytes) -> bool:
        return self.start <= key and (not self.end or key < self.end)

    def holds_all(self, keys: Sequence[bytes]) -> bool:
        """Returns whether all of ``keys`` are in the range. ``keys`` must not be empty."""
        return are_within(keys, self.start, self.end)

    def is_empty(self) -> bool:
        """Returns whether the range contains no possible key."""
        return bool(self.end) and self.end <= self.start

    def overlap(self, other: KeyRange) -> KeyRange:
        """Return the intersection of the two ranges, for which ``is_empty`` is True if they are disjoint."""
        ends = [end for end in (self.end, other.end) if end]
        return KeyRange(max(self.start, other.start), min(ends, default=b""))


def slot_of(key: bytes, slots: int) -> int:
    """Return the slot of a user's key: the CRC-16 (XMODEM, initial value 0) of its tag, modulo ``slots``.

    The tag is the text between the first ``{`` and the next ``}``. If there is none, or it is empty, the whole key is
    hashed (docs/protocol/routing.md, "Keys and shards").
    """
    return tag_crc16(key) % slots


@cache
def slot_heads(slots: int) -> tuple[bytes, ...]:
    """Return the two-byte routing key prefix of each slot, indexed by slot."""
    return tuple([slot.to_bytes(SLOT_BYTES, "big") for slot in range(slots)])


def routing_key(key: bytes, partitioning: Partitioning, slots: int) -> bytes:
    """Return the routing key of a user's key. ``slots`` (1 to 65,536) is used only with hash partitioning."""
    if partitioning is Partitioning.RANGE:
        return key
    return slot_of(key, slots).to_bytes(SLOT_BYTES, "big") + key


def user_key(routing: bytes, partitioning: Partitioning) -> bytes:
    """Return the user's key in a routing key."""
    return routing if partitioning is Partitioning.RANGE else routing[SLOT_BYTES:]


def slot_range(first: int, last_exclusive: int) -> KeyRange:
    """Return the range of routing keys of the slots in [``first``, ``last_exclusive``), both from 0 to 65,536."""
    assert 0 <= first < last_exclusive <= SLOTS_MAX, f"no slots from {first} to {last_exclusive}"
    return KeyRange(_boundary(first), _boundary(last_exclusive))


def prefix_range(prefix: bytes) -> KeyRange:
    """Return the range of the keys that begin with ``prefix``.

    Its end is the prefix without trailing 0xff bytes, with the last remaining byte incremented.
    """
    head = prefix.rstrip(b"\xff")
    return KeyRange(prefix, head[:-1] + bytes([head[-1] + 1]) if head else b"")


def split_evenly(parts: int, units: int) -> tuple[KeyRange, ...]:
    """Return ``parts`` ranges that cover all keys, with boundaries spread evenly over ``units`` two-byte prefixes.

    ``units`` is the number of slots with hash partitioning, and 65,536 with range partitioning. Raises ``ValueError``
    unless each part gets at least one unit.
    """
    if not 1 <= parts <= units <= SLOTS_MAX:
        raise ValueError(f"the keys cannot be split into {parts} parts along {units} boundaries")
    boundaries = [b"", *(_boundary(part * units // parts) for part in range(1, parts)), b""]
    return tuple(KeyRange(start, end) for start, end in pairwise(boundaries))


def _boundary(number: int) -> bytes:
    # No routing key is below slot 0 or above the last slot, so the outermost boundaries are unbounded.
    return b"" if number in (0, SLOTS_MAX) else number.to_bytes(SLOT_BYTES, "big")
