"""The ranges of keys that transactions check, hold and read (docs/protocol/transactions.md)."""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Final

import attrs

from shardraft.errors import InvalidArgument
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange

_HEAD: Final = struct.Struct("<BHHH")
"""The start of an encoded ``RangeQuery``: flags | limit | length of ``span.end`` | length of ``within.start``.

``span.end``, ``within.start`` and ``within.end`` follow. ``span.start`` is the key of the operation.
"""
_WITHIN: Final = 1
_REVERSE: Final = 2
_KEYS_ONLY: Final = 4


@attrs.frozen(slots=True)
class RangeQuery:
    """One shard's part of a range of user keys. Only snapshot reads use ``limit``, ``reverse`` and ``keys_only``."""

    span: KeyRange
    """The routing keys of the part."""
    within: KeyRange | None = None
    """If set, only the user keys in this range are selected from each hash slot of ``span``."""
    limit: int = 0
    reverse: bool = False
    keys_only: bool = False

    def holds(self, key: bytes) -> bool:
        """Returns whether the routing key ``key`` is selected."""
        return self.span.holds(key) and (self.within is None or self.within.holds(key[SLOT_BYTES:]))

    def is_inside(self, key_range: KeyRange) -> bool:
        """Returns whether a shard with ``key_range`` owns all selected keys. After a split it may not."""
        return key_range.overlap(self.span) == self.span

    def user_keys(self, slot_bytes: int) -> KeyRange:
        """Return a range of user keys that contains all selected keys."""
        start, end = self.span.start, self.span.end
        if slot_bytes and self.within is not None:
            return self.within
        if start[:slot_bytes] != end[:slot_bytes]:
            return KeyRange()
        return KeyRange(start[slot_bytes:], end[slot_bytes:])


def encode_query(query: RangeQuery) -> bytes:
    """Return the value of the operation whose key is ``query.span.start``."""
    within = query.within or KeyRange()
    flags = 0 if query.within is None else _WITHIN
    flags |= (_REVERSE if query.reverse else 0) | (_KEYS_ONLY if query.keys_only else 0)
    head = _HEAD.pack(flags, query.limit, len(query.span.end), len(within.start))
    return head + query.span.end + within.start + within.end


def decode_query(key: bytes, value: bytes) -> RangeQuery:
    """Decode the key and the value of an operation. Raises ``InvalidArgument`` if the value is malformed."""
    if len(value) < _HEAD.size:
        raise InvalidArgument("the range of an operation is truncated")
    fields: tuple[int, ...] = _HEAD.unpack_from(value)
    flags, first = fields[0], _HEAD.size
    second = first + fields[2]
    third = second + fields[3]
    if third > len(value) or flags & ~(_WITHIN | _REVERSE | _KEYS_ONLY):
        raise InvalidArgument("the range of an operation is malformed")
    within = KeyRange(value[second:third], value[third:]) if flags & _WITHIN else None
    span = KeyRange(key, value[first:second])
    return RangeQuery(span, within, fields[1], flags & _REVERSE != 0, flags & _KEYS_ONLY != 0)


def check_query(key: bytes, value: bytes, key_bytes_max: int, slot_bytes: int) -> RangeQuery:
    """Decode and validate a client's range before it enters the log. Raises ``InvalidArgument``."""
    query = decode_query(key, value)
    span, within = query.span, query.within
    # The bound that follows a key is that key with a zero byte appended.
    bound_max = key_bytes_max + SLOT_BYTES + 1
    if len(key) > bound_max or len(span.end) > bound_max or len(value) > _HEAD.size + 3 * bound_max:
        raise InvalidArgument(f"a bound of a range is longer than {key_bytes_max + 1} bytes")
    if len(key) <= slot_bytes or span.is_empty() or (within is not None and within.is_empty()):
        raise InvalidArgument("a range is empty, or does not start at a valid key")
    if within is not None and not slot_bytes:
        raise InvalidArgument("a range selects keys from hash slots, but the cluster uses range partitioning")
    return query


def _user_key(key: bytes) -> bytes:
    return key[SLOT_BYTES:]


class SortedKeys:
    """Routing keys that are compared with ranges.

    A transaction may have thousands of both, so the keys are sorted at their first use and then searched.
    """

    def __init__(self, keys: list[bytes]) -> None:
        self._keys = keys
        self._by_routing_key: list[bytes] = []
        self._by_user_key: list[bytes] = []

    def any_in(self, queries: Sequence[RangeQuery]) -> bool:
        """Returns whether one of ``queries`` selects one of the keys."""
        return bool(self._keys) and any(self._has_key_in(query) for query in queries)

    def _has_key_in(self, query: RangeQuery) -> bool:
        within = query.within
        if within is None:
            keys = self._by_routing_key = self._by_routing_key or sorted(self._keys)
            first = bisect_left(keys, query.span.start)
            return first < len(keys) and query.span.holds(keys[first])
        keys = self._by_user_key = self._by_user_key or sorted(self._keys, key=_user_key)
        for index in range(bisect_left(keys, within.start, key=_user_key), len(keys)):
            if not within.holds(_user_key(keys[index])):
                break
            if query.span.holds(keys[index]):
                return True
        return False


class GrowingKeys:
    """Routing keys that are added in groups, and compared with ranges between the additions.

    Groups of similar size are combined, so a comparison searches few groups and each key is sorted only a few times.
    """

    def __init__(self) -> None:
        self._groups: list[tuple[list[bytes], SortedKeys]] = []
        self._added: list[bytes] = []

    def add(self, key: bytes) -> None:
        self._added.append(key)

    def any_in(self, queries: Sequence[RangeQuery]) -> bool:
        """Returns whether one of ``queries`` selects one of the keys."""
        groups, keys = self._groups, self._added
        if keys:
            while groups and len(groups[-1][0]) < 2 * len(keys):
                keys += groups.pop()[0]
            groups.append((keys, SortedKeys(keys)))
            self._added = []
        return any(group[1].any_in(queries) for group in groups)


class RangeUnion:
    """The keys that any of some ranges of one shard selects.

    A range that selects user keys from hash slots is assumed to span the whole shard, as a router's ranges do.
    """

    def __init__(self) -> None:
        self._routing_bounds: list[bytes] = []
        self._user_bounds: list[bytes] = []
        """Both lists have the ascending starts and ends of disjoint ranges. The last range may have no end."""

    def add(self, query: RangeQuery) -> None:
        bounds = self._routing_bounds if query.within is None else self._user_bounds
        keys = query.span if query.within is None else query.within
        first = bisect_left(bounds, keys.start)
        last = bisect_right(bounds, keys.end) if keys.end else len(bounds)
        # A bound is needed only where it is outside the existing ranges, which is at an even position.
        added = [keys.start] if first % 2 == 0 else []
        if keys.end and last % 2 == 0:
            added.append(keys.end)
        bounds[first:last] = added

    def holds(self, key: bytes) -> bool:
        """Returns whether one of the ranges selects the routing key ``key``."""
        if bisect_right(self._routing_bounds, key) % 2 == 1:
            return True
        return bool(self._user_bounds) and bisect_right(self._user_bounds, _user_key(key)) % 2 == 1
