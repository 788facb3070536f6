"""Finds damage that hides keys: beside each key that is not found, and in all keys once a day while the host rests.

Each row must be whole, lie behind the one before, and be found by a search. If nothing was written from the first to
the last, their number must be the one that LMDB has counted. Then the pages are checked as at a start (``pages``).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from shardraft.errors import StorageError
from shardraft.kv.records import HEADER_BYTES, check_record
from shardraft.storage.environment import Database, Environment
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.pages import walk_pages

ROWS_MAX: Final = 1024
"""Rows that are read at a time, in a few milliseconds, if they have no more than ``BYTES_MAX`` bytes."""
BYTES_MAX: Final = 4 << 20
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

    What this cannot see is a page that lost rows at its end, or was exchanged for another one. ``pages`` finds those.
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
        f"the keys around {place[SHARD_KEY.size :][:64]!r} are damaged, a search among them leads astray: the disk "
        "changed them; replace this host under a new id and check the disk"
    )


class Scrubbing:
    """One pass after the other over ``keys``. Belongs to the state's thread; ``clock`` is in seconds."""

    def __init__(self, environment: Environment, keys: Database, clock: Callable[[], float] = time.monotonic) -> None:
        self._environment = environment
        self._keys = keys
        self._clock = clock
        self._next_seconds = 0.0
        self._place = b""
        """The last one that was read."""
        self._rows = 0
        """How many were read since the first, or -1 where rows came or went meanwhile."""
        self._written = 0
        """The last transaction before the first row, or the first page, was read."""
        self._pages: Iterator[bool] | None = None
        """What is left to do once all rows are read."""

    def step(self) -> bool:
        """Read the next rows or pages; False when all were read lately. Raises ``StorageError`` for damage."""
        if self._clock() < self._next_seconds:
            return False
        written = self._environment.lmdb.info()["last_txnid"]
        if self._pages is None:
            if self._read_rows(written):
                return True
            self._pages, self._written = walk_pages(self._environment.path), written
        # A walk that a write outdates waits for the next day: begun anew each time, it might never end.
        if written == self._written and next(self._pages, False):
            return True
        self._next_seconds = self._clock() + SECONDS_BETWEEN
        self._place, self._pages = b"", None
        return False

    def _read_rows(self, written: int) -> bool:
        if not self._place:
            self._rows, self._written = 0, written
        elif written != self._written:
            self._rows = -1
        with self._environment.lmdb.begin(self._keys, buffers=True) as transaction:
            cursor = transaction.cursor()
            places: list[bytes] = []
            left = BYTES_MAX
            for key, record in islice(cursor if cursor.set_range(self._place + b"\0") else (), ROWS_MAX):
                place = bytes(key)
                if place <= self._place:
                    raise misled(place)
                check_record(place[SHARD_KEY.size :], bytes(record))
                places.append(place)
                self._place = place
                left -= len(record)
                if left < 0:
                    break
            if not all(map(cursor.set_key, places)):
                raise misled(self._place)
            entries = transaction.stat(self._keys)["entries"]
        if self._rows >= 0:
            self._rows += len(places)
        if places:
            return True
        if self._rows not in (-1, entries):
            raise StorageError(
                f"{self._environment.path} has {self._rows} keys and should have {entries}: the disk changed it; "
                "replace this host under a new id and check the disk"
            )
        return False
