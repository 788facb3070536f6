"""Pins: the records at a cut of those keys that a read still wants and that have changed since."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final, TypeAlias

from shardraft.kv.cuts.blocks import Write
from shardraft.kv.cuts.cut import Cut
from shardraft.kv.records import Record
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Index, Revision

PINNED_KEY_BYTES: Final = 320
"""The approximate memory overhead of one key of a pin."""

Pinned: TypeAlias = tuple[bytes, Record | None, Revision]
"""A routing key, its record at the cut, and a number that ascends with the writes that have replaced such records."""


class Selection:
    """The keys that a read wants from one shard: those in the routing keys ``span`` and the user keys ``keys``.

    ``only``, unless it is None, restricts them further. A read in the order of routing keys has ``slot_bytes`` 0.
    """

    __slots__ = ("keys", "only", "slot_bytes", "span")

    def __init__(self, span: KeyRange, keys: KeyRange, slot_bytes: int, only: set[bytes] | None = None) -> None:
        self.span = span
        self.keys = keys
        self.slot_bytes = slot_bytes
        self.only = only

    def has(self, key: bytes) -> bool:
        only = self.only
        return (only is None or key in only) and self.keys.holds(key[self.slot_bytes :]) and self.span.holds(key)

    def has_any(self, write: Write) -> bool:
        return any(self.has(key) for key in write.keys)

    def includes(self, other: Selection) -> bool:
        if self.span.overlap(other.span) != other.span or self.keys.overlap(other.keys) != other.keys:
            return False
        only, other_only = self.only, other.only
        has_keys = only is None or (other_only is not None and only.issuperset(other_only))
        return has_keys and self.slot_bytes == other.slot_bytes


class Pin:
    """For one read and shard, what the first write of each wanted key that is not in ``cut`` has replaced.

    Two reads never share a pin, because each narrows it to its own unread keys.
    """

    def __init__(self, cut: Cut, index: Index, wanted: Selection, is_exact: bool) -> None:
        self.cut = cut
        self.wanted = wanted
        self.is_exact = is_exact
        """Whether plain writes are undone too."""
        self.folded = index
        """The pin reflects the writes up to this index. The later ones are still in the past."""
        self.is_lost = False
        """Whether the replica has forgotten a record that the pin needs."""
        self.size_bytes = 0
        self._records: dict[bytes, Pinned] = {}
        """By user key, in the order of their numbers."""
        self._order: list[bytes] = []
        """The keys of ``_records``."""
        self._is_sorted = True

    def copy(self) -> Pin:
        pin = Pin(self.cut, self.folded, self.wanted, self.is_exact)
        pin.is_lost, pin.size_bytes, pin._is_sorted = self.is_lost, self.size_bytes, self._is_sorted
        pin._records, pin._order = dict(self._records), list(self._order)
        return pin

    def hides(self, write: Write) -> bool:
        """Returns whether ``write``, which is above the cut's index, must be undone."""
        if write.lock_point:
            return not self.cut.has(write.transaction, write.lock_point)
        return write.is_atomic or self.is_exact

    def lacks(self, key: bytes) -> bool:
        return self.wanted.has(key) and key[self.wanted.slot_bytes :] not in self._records

    def add(self, pinned: Pinned) -> None:
        user_key = pinned[0][self.wanted.slot_bytes :]
        self._records[user_key] = pinned
        self._order.append(user_key)
        self._is_sorted = False
        self.size_bytes += pinned_bytes(pinned)

    def _bounds(self, keys: KeyRange) -> tuple[int, int]:
        order = self._order
        if not self._is_sorted:
            order.sort()
            self._is_sorted = True
        return bisect_left(order, keys.start), bisect_left(order, keys.end) if keys.end else len(order)

    def first(self, wanted: Selection, reverse: bool, count_max: int) -> list[Pinned]:
        """Return the first ``count_max`` records of the ``wanted`` keys, in the order of the read."""
        low, high = self._bounds(wanted.keys)
        found: list[Pinned] = []
        for offset in range(high - low):
            pinned = self._records[self._order[high - 1 - offset if reverse else low + offset]]
            if wanted.has(pinned[0]):
                found.append(pinned)
                if len(found) == count_max:
                    break
        return found

    def narrow(self, wanted: Selection) -> None:
        """Forget the keys that the read has passed. ``self.wanted`` must include ``wanted``."""
        self.wanted = wanted
        low, high = self._bounds(wanted.keys)
        order = self._order
        for user_key in order[:low] + order[high:]:
            self.size_bytes -= pinned_bytes(self._records.pop(user_key))
        del order[high:], order[:low]

    def oldest(self, bytes_max: int) -> list[Pinned]:
        """Return the records with the lowest numbers: as many as fit ``bytes_max``, but at least one."""
        found: list[Pinned] = []
        for pinned in self._records.values():
            bytes_max -= pinned_bytes(pinned)
            if found and bytes_max < 0:
                break
            found.append(pinned)
        return found

    def drop_through(self, number: Revision) -> None:
        """Forget the records up to ``number``, because the router has received them."""
        dropped: list[bytes] = []
        for user_key, pinned in self._records.items():
            if pinned[2] > number:
                break
            dropped.append(user_key)
        if dropped:
            for user_key in dropped:
                self.size_bytes -= pinned_bytes(self._records.pop(user_key))
            self._order = [user_key for user_key in self._order if user_key in self._records]


def pinned_bytes(pinned: Pinned) -> int:
    return PINNED_KEY_BYTES + 2 * len(pinned[0]) + len(pinned[1] or b"")
