"""Which key of a shard expires next: rows of (time, key), in memory until they are flushed and in the store after that.

The rows are replicated state. Each replica takes the same ones in the same order, however many of them it has flushed
(docs/protocol.md, "Expiry").
"""

from __future__ import annotations

import heapq
import struct
from collections import deque
from collections.abc import Mapping
from typing import Final, Protocol

import attrs

from shardraft.kv.buffer import ENTRY_BYTES
from shardraft.kv.commands import FIRST_EXPIRY, Expiry
from shardraft.shards.keyspace import KeyRange
from shardraft.types import NEVER_US, Revision, ShardId

NEVER_MS: Final = NEVER_US // 1000
EXPIRY_BUDGET: Final = struct.Struct("<QQ")
"""The payload of an entry that expires keys: it stops after so many rows, or so many bytes of values."""
SKIPPED_ROWS_MAX: Final = 1024
"""After about so many rows of other shards, in a millisecond or two, a search stops until it is called again."""
_READ_AHEAD_ROWS: Final = 256


class ExpiryReader(Protocol):
    """Where flushed rows are read from."""

    def due(self, shard: ShardId, until_ms: int, rows_max: int, after: Expiry = FIRST_EXPIRY) -> list[Expiry]: ...


@attrs.frozen(slots=True)
class Ended:
    """The routing keys that one entry expired; key ``i`` was deleted at revision ``first_revision + i``."""

    first_revision: Revision
    keys: tuple[bytes, ...]


class Expiries:
    """The rows of one shard as a queue, the earliest first.

    No row is earlier than ``earliest_ms``, which is exact after ``first`` found one. Changes have two layers, as in
    the write buffer; True is a new row and False one that is gone.
    """

    def __init__(self, shard: ShardId, reader: ExpiryReader) -> None:
        self.earliest_ms = 0
        self.size_bytes = 0
        self._shard = shard
        self._reader = reader
        self._active: dict[Expiry, bool] = {}
        self._flushing: dict[Expiry, bool] = {}
        self._flushing_bytes = 0
        self._unflushed: list[Expiry] = []
        """A heap of the new rows of both layers, and of some that are gone since."""
        self._read_ahead: deque[Expiry] = deque()
        self._read_after: Expiry | None = FIRST_EXPIRY
        """Where reading the store goes on; None at its end."""
        self._taken: Expiry = FIRST_EXPIRY
        """The last row that was due. New rows lie in the future, so there will never be an earlier one."""

    def change(self, rows: Mapping[Expiry, bool]) -> None:
        """Add and remove rows."""
        for row, is_new in rows.items():
            if is_new and not self._active.get(row):
                heapq.heappush(self._unflushed, row)
                self.earliest_ms = min(self.earliest_ms, row[0])
            self._set(row, is_new)

    def _set(self, row: Expiry, is_new: bool) -> None:
        if row not in self._active:
            self.size_bytes += ENTRY_BYTES + len(row[1])
        self._active[row] = is_new

    def first(self, key_range: KeyRange) -> Expiry | None:
        """The earliest row of a key in ``key_range``, unless too many rows of other shards come before it.

        There is none if ``earliest_ms`` is then ``NEVER_MS``. Otherwise the next call continues the search.
        """
        unflushed = self._unflushed
        while unflushed and not self._exists(unflushed[0], key_range):
            heapq.heappop(unflushed)
        first = self._first_stored(key_range)
        bound = self._read_after if first is None else first
        if unflushed and (bound is None or unflushed[0] < bound):
            first = bound = unflushed[0]
        self.earliest_ms = NEVER_MS if bound is None else bound[0]
        return first

    def take_due(self, until_ms: int, key_range: KeyRange) -> Expiry | None:
        """Remove the earliest row and return it, if it is due by ``until_ms``."""
        row = self.first(key_range)
        while row is None and self.earliest_ms <= until_ms:
            row = self.first(key_range)
        if row is None or row[0] > until_ms:
            return None
        self._set(row, False)
        self._taken = row
        return row

    def prefetch(self, until_ms: int, rows: int, key_range: KeyRange) -> bool:
        """Read ahead for up to ``rows`` calls of ``take_due``. False: call again, after many rows of others."""
        skipped = 0
        while len(self._read_ahead) < rows and self._read_after is not None and self._read_after[0] <= until_ms:
            if skipped >= SKIPPED_ROWS_MAX:
                return False
            skipped += self._read_page(self._read_after, key_range)
        return True

    def _exists(self, row: Expiry, key_range: KeyRange) -> bool:
        return self._active.get(row, self._flushing.get(row, True)) and key_range.holds(row[1])

    def _first_stored(self, key_range: KeyRange) -> Expiry | None:
        ahead, skipped = self._read_ahead, 0
        while True:
            while ahead:
                if self._exists(ahead[0], key_range):
                    return ahead[0]
                ahead.popleft()
            if self._read_after is None or skipped >= SKIPPED_ROWS_MAX:
                return None
            skipped += self._read_page(self._read_after, key_range)

    def _read_page(self, after: Expiry, key_range: KeyRange) -> int:
        """Returns how many rows belonged to other shards: after a split, both halves have theirs in one sequence."""
        page = self._reader.due(self._shard, NEVER_MS, _READ_AHEAD_ROWS, after)
        own = [row for row in page if key_range.holds(row[1])]
        self._read_ahead.extend(own)
        self._read_after = page[-1] if len(page) == _READ_AHEAD_ROWS else None
        return len(page) - len(own)

    def begin_flush(self) -> Mapping[Expiry, bool]:
        """Move the changes aside and return them."""
        self._flushing, self._active = self._active, {}
        self._flushing_bytes = self.size_bytes
        return self._flushing

    def end_flush(self) -> None:
        """What was moved aside is in the store."""
        if not self._flushing:
            return
        self._flushing = {}
        self.size_bytes -= self._flushing_bytes
        self._unflushed = sorted([row for row, is_new in self._active.items() if is_new])
        self._read_ahead.clear()
        self._read_after = max(self._taken, (self.earliest_ms, b""))
