"""Finds damage that hides keys: beside each key that is not found, and in all keys once a day while the host rests.

Each row must be whole, lie behind the one before, and be found by a search; all together must have their digests.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.kv.records import HEADER_BYTES, check_record
from shardraft.storage.environment import Environment
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.digests import DigestedTree, read_rows

SECONDS_BETWEEN: Final = 86_400.0

CHECKED_BYTES_MAX: Final = 64 << 10
"""Larger records are read only once for a neighbour's sake: that costs as much as a dozen reads."""
REMEMBERED_MAX: Final = 1024
"""So many of them are remembered; one more, and all are forgotten."""

_remembered: set[tuple[bytes, bytes]] = set()
"""Keys, each with the header of a large record that proved to be its own."""


def check_absent(cursor: Any, place: bytes) -> None:
    """Raise ``StorageError`` unless the tree of keys has no row at ``place``, as a search said.

    A record has a checksum; the keys and pages that lead to it have none, since LMDB keeps no checksums. A flipped
    bit there sends searches astray, and what was written looks absent. So before a key is called absent, the rows
    before and after its place are looked at: both must be whole, and one must lie below and one above it. A changed
    key or separator breaks one of these wherever in the tree it is: a search that ends in the wrong place has
    compared the changed key last, or stands where the order of the rows contradicts it.

    What this cannot see is a page that lost rows at its end, or was exchanged for another one. Digests show those.
    """
    if _is_at(cursor, place):
        raise misled(place)


def seek(cursor: Any, place: bytes) -> bool:
    """Go to the first row at ``place`` or behind it, if there is one; raises ``StorageError`` where that is misled."""
    _is_at(cursor, place)
    found: bool = cursor.set_range(place)
    return found


def _is_at(cursor: Any, place: bytes) -> bool:
    """Whether there is a row at ``place``, judged by the rows before and behind it."""
    found = cursor.set_range(place)
    behind = _checked_key(cursor) if found else b""
    if found and behind < place:
        raise misled(place)
    if (cursor.prev() if found else cursor.last()) and _checked_key(cursor) >= place:
        raise misled(place)
    return behind == place


def _checked_key(cursor: Any) -> bytes:
    """The key under the cursor, whose record must be its own."""
    key, record = cursor.item()
    key = bytes(key)
    if len(record) <= CHECKED_BYTES_MAX:
        check_record(key[SHARD_KEY.size :], bytes(record))
    elif (known := (key, bytes(record[:HEADER_BYTES]))) not in _remembered:
        check_record(key[SHARD_KEY.size :], bytes(record))
        if len(_remembered) >= REMEMBERED_MAX:
            _remembered.clear()
        _remembered.add(known)
    return key


def misled(place: bytes) -> StorageError:
    """What to raise when a search for ``place`` leads astray."""
    return StorageError(
        f"the keys around {place[SHARD_KEY.size :][:64]!r} are damaged, so lookups fail: the disk "
        "changed them; replace this host under a new id and check the disk"
    )


class Scrubbing:
    """One pass after the other over both trees. Belongs to the state's thread; ``clock`` is in seconds."""

    def __init__(
        self,
        environment: Environment,
        keys: DigestedTree,
        expiries: DigestedTree,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._environment = environment
        self._keys = keys
        self._expiries = expiries
        self._tree = keys
        self._clock = clock
        self._next_seconds = 0.0

    def step(self) -> bool:
        """Read the next rows; False when all were read lately. Raises ``StorageError`` for damage."""
        if self._clock() < self._next_seconds:
            return False
        if self._audit(self._tree):
            return True
        if self._tree is self._keys:
            self._tree = self._expiries
            return True
        self._tree, self._next_seconds = self._keys, self._clock() + SECONDS_BETWEEN
        return False

    def _audit(self, tree: DigestedTree) -> bool:
        with self._environment.reading(tree.name) as transaction, self._environment.naming(tree.name.decode()):
            cursor, last = transaction.cursor(), tree.audited_to
            rows = read_rows(cursor, last + b"\0")
            for place, record in rows:
                if tree is self._keys:
                    check_record(place[SHARD_KEY.size :], record)
                if place <= last or not cursor.set_key(place):
                    raise misled(place)
                last = place
            tree.audit(rows)
        return bool(rows)
