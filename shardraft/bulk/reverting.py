"""Returns a range of keys to their values in a backup (docs/troubleshooting/undo.md).

The *preview* compares the backup with the cluster, and records each key's revision. Every write is conditional on that
revision. A *conflict* is a key that another client has written since the preview.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from shardraft.bulk.records import ImportWarnings, skip_internal_key
from shardraft.config import CLIENT_BATCH_BYTES_MAX, CLIENT_OPERATIONS_MAX
from shardraft.errors import Conflict, ShardraftError, TooLarge
from shardraft.kv.commands import TTL_BYTES
from shardraft.reporting import shown
from shardraft.shards.keyspace import KeyRange
from shardraft_router import Delete, Put, ScanItem
from shardraft_router.blocking import Router

if TYPE_CHECKING:
    import sqlite3

CREATE: Final = "create"
CHANGE: Final = "change"
DELETE: Final = "delete"

TTL_TOLERANCE_SECONDS: Final = 60.0
"""A key that has its saved value is rewritten only if it would expire more than this much too early.

The saved expiry time is inexact, because it depends on the clock of the machine that took the backup.
"""
RENEWAL_SECONDS_MIN: Final = 1.0
"""A key counts as renewed since the preview if its expiry time has moved later by more than this."""
_OVERDUE: Final = "left out: keys whose TTL in the backup has run out"
EXISTING_NAMED_MAX: Final = 1000
"""The most keys that an undeletion names because they exist again. Any of them may be a counter that started anew."""
_EXISTING: Final = "warning: deleted keys that exist again keep their present values; check each with shardraft history"

_TABLES: Final = """
    CREATE TABLE saved (key PRIMARY KEY, value, expires_at);
    CREATE TABLE previewed (key PRIMARY KEY, revision, expires_at, action, size_bytes) WITHOUT ROWID;
    CREATE TABLE dropped (key PRIMARY KEY, is_conflict) WITHOUT ROWID;
"""
"""Tables of ``_Saved`` rows, of ``_Previewed`` rows, and of the keys that must no longer be written."""


class _Saved(NamedTuple):
    key: bytes
    value: bytes
    expires_at: float | None


class _Previewed(NamedTuple):
    """A key as the preview found it in the cluster, and the write that it needs."""

    key: bytes
    revision: int
    """0 if the key was absent."""
    expires_at: float | None
    action: str | None
    size_bytes: int
    """What the write counts towards the size limit of a batch."""


Row = TypeVar("Row", _Saved, _Previewed)
Advance = Callable[[int], None]
"""A progress callback, which receives a number of bytes."""


class Revert:
    """One revert of ``keys``: call ``load``, ``preview`` and ``apply``, in that order.

    Whatever grows with the number of keys is in ``database``, an empty scratch database.
    """

    def __init__(
        self,
        router: Router,
        database: sqlite3.Connection,
        keys: KeyRange,
        *,
        only_missing: bool = False,
        is_undeletion: bool = False,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.planned: Counter[str] = Counter()
        """The number of keys for each action."""
        self.planned_bytes = 0
        self.applied: Counter[str] = Counter()
        self.unknown = 0
        """The number of keys in a batch whose outcome is unknown."""
        self.warnings = ImportWarnings()
        self._router = router
        self._database = database
        self._keys = keys
        self._only_missing = only_missing
        self._is_undeletion = is_undeletion
        self._clock = clock
        database.executescript(_TABLES)

    @property
    def is_atomic(self) -> bool:
        return _fits_in_batch(self.planned.total(), self.planned_bytes)

    def load(self, items: Iterable[tuple[bytes, bytes, float | None]], taken_at: float) -> int:
        """Read a backup's keys, values and TTLs, in any order, and return the number that are in the range."""
        taken_at = min(taken_at, self._clock())  # A clock that is behind must not lengthen the TTLs.
        rows = ((key, value, _expiry(taken_at, ttl)) for key, value, ttl in items if self._keys.holds(key))
        return self._database.executemany("INSERT INTO saved VALUES (?, ?, ?)", rows).rowcount

    def preview(self, advance: Advance = lambda count: None) -> None:
        """Plan the writes. Raises ``TooLarge`` if the cluster would refuse one of the values."""
        value_bytes_max = self._router.value_bytes_max()
        rows = map(_Saved._make, self._database.execute("SELECT * FROM saved ORDER BY key"))
        for key, saved, live in _joined(rows, self._scan(self._keys, advance, keys_only=self._only_missing)):
            if skip_internal_key(key, self.warnings):
                continue
            action, size_bytes = self._action(saved, live), len(key)
            if action and saved:
                if len(saved.value) > value_bytes_max:
                    raise TooLarge(
                        f"{shown(key)} has {len(saved.value)} bytes in the backup, above the cluster's limit of "
                        f"{value_bytes_max}: raise value_bytes_max"
                    )
                size_bytes += len(saved.value) + (0 if saved.expires_at is None else TTL_BYTES)
            if action:
                self.planned[action] += 1
                self.planned_bytes += size_bytes
            revision, ttl_seconds = (live.revision, live.ttl_seconds) if live else (0, None)
            row = _Previewed(key, revision, _expiry(self._clock(), ttl_seconds), action, size_bytes)
            self._database.execute("INSERT INTO previewed VALUES (?, ?, ?, ?, ?)", row)

    def _action(self, saved: _Saved | None, live: ScanItem | None) -> str | None:
        if live is not None and self._only_missing:
            if saved is not None and self._is_undeletion:
                self.warnings.add(_EXISTING, saved.key, EXISTING_NAMED_MAX)
            return None
        if saved is None:
            return DELETE
        now = self._clock()
        if saved.expires_at is not None and saved.expires_at <= now:
            # The key is not deleted either, because its owner may have renewed it.
            self.warnings.add(_OVERDUE, saved.key)
            return None
        if live is None:
            return CREATE
        if saved.expires_at is None or live.ttl_seconds is None:
            has_saved_ttl = saved.expires_at is None and live.ttl_seconds is None
        else:
            has_saved_ttl = now + live.ttl_seconds >= saved.expires_at - TTL_TOLERANCE_SECONDS
        return None if has_saved_ttl and live.value == saved.value else CHANGE

    def keys_to(self, action: str) -> Iterator[bytes]:
        """Return the keys for which the preview has planned ``action``, in order."""
        rows = self._database.execute("SELECT key FROM previewed WHERE action = ? ORDER BY key", (action,))
        return (key for (key,) in rows)

    def conflicts(self) -> Iterator[bytes]:
        """Return the conflicts that ``apply`` has found, in order."""
        return (key for (key,) in self._database.execute("SELECT key FROM dropped WHERE is_conflict ORDER BY key"))

    def apply(self, advance: Advance = lambda count: None) -> None:
        """Send the planned writes. A conflict prevents all of them if the revert is atomic, and otherwise its own."""
        self._find_conflicts(self._keys, lambda count: advance(0))
        for batch in self._batches():
            while not (self.is_atomic and any(self.conflicts())) and not self._try_batch(batch):
                # A refusal names only one key, and a retry for each further conflict would be slow.
                self._find_conflicts(KeyRange(batch[0].key, batch[-1].key + b"\0"), lambda count: advance(0))
            advance(sum(row.size_bytes for row in batch))

    def _batches(self) -> Iterator[list[_Previewed]]:
        batch: list[_Previewed] = []
        size_bytes = 0
        rows = self._database.execute("SELECT * FROM previewed WHERE action IS NOT NULL ORDER BY key")
        for row in map(_Previewed._make, rows):
            if not _fits_in_batch(len(batch) + 1, size_bytes + row.size_bytes):
                yield batch
                batch, size_bytes = [], 0
            batch.append(row)
            size_bytes += row.size_bytes
        if batch:
            yield batch

    def _try_batch(self, batch: list[_Previewed]) -> bool:
        """Write the keys that are not dropped. If a condition fails, drop its key and return False."""
        writes = {row: write for row in batch if (write := self._write_for(row)) is not None}
        if not writes:
            return True
        self.unknown = len(writes)
        try:
            self._router.batch(list(writes.values()))
        except ShardraftError as error:
            if error.applied == "unknown":
                raise
            self.unknown = 0
            if not isinstance(error, Conflict) or error.key is None:
                raise
            (refused,) = [row for row in writes if row.key == error.key]
            self._drop(refused.key, is_conflict=refused.action != DELETE or error.found_revision != 0)
            return False
        self.applied.update(row.action for row in writes if row.action)
        self.unknown = 0
        return True

    def _write_for(self, row: _Previewed) -> Put | Delete | None:
        execute = self._database.execute
        if execute("SELECT 1 FROM dropped WHERE key = ?", (row.key,)).fetchone():
            return None
        if row.action == DELETE:
            return Delete(row.key, if_revision=row.revision)
        saved = _Saved._make(execute("SELECT * FROM saved WHERE key = ?", (row.key,)).fetchone())
        ttl_seconds = None if saved.expires_at is None else saved.expires_at - self._clock()
        if ttl_seconds is not None and ttl_seconds <= 0:
            self.warnings.add(_OVERDUE, row.key)
            self._drop(row.key, is_conflict=False)
            return None
        return Put(row.key, saved.value, if_revision=row.revision, ttl_seconds=ttl_seconds)

    def _find_conflicts(self, keys: KeyRange, advance: Advance) -> None:
        """Compare ``keys``, none of which this revert has written yet, with the preview.

        The conditions of the writes cannot detect renewals, new keys, or changes of keys that needed no write.
        """
        started_at, ignored = self._clock(), ImportWarnings()
        rows = self._database.execute("SELECT * FROM previewed WHERE key >= ? ORDER BY key", (keys.start,))
        for key, row, live in _joined(map(_Previewed._make, rows), self._scan(keys, advance, keys_only=True)):
            if not keys.holds(key):
                break
            is_written = (row.revision if row else 0) != (live.revision if live else 0)
            if row is not None and row.action:
                if is_written or _is_renewed(row, live, started_at):
                    self._drop(key, is_conflict=row.action != DELETE or live is not None)
            elif is_written and not self._only_missing and not skip_internal_key(key, ignored):
                may_have_expired = live is None and row is not None and row.expires_at is not None
                self._drop(key, is_conflict=not may_have_expired)

    def _drop(self, key: bytes, *, is_conflict: bool) -> None:
        self._database.execute("INSERT OR IGNORE INTO dropped VALUES (?, ?)", (key, is_conflict))

    def _scan(self, keys: KeyRange, advance: Advance, *, keys_only: bool) -> Iterator[ScanItem]:
        for item in self._router.scan(start=keys.start, end=keys.end or None, keys_only=keys_only, whole=False).items():
            advance(len(item.key) + len(item.value))
            yield item


def _fits_in_batch(count: int, size_bytes: int) -> bool:
    """One write always fits, because a cluster that allows larger values also allows larger batches."""
    return count == 1 or (count <= CLIENT_OPERATIONS_MAX and size_bytes <= CLIENT_BATCH_BYTES_MAX)


def _expiry(now: float, ttl_seconds: float | None) -> float | None:
    return None if ttl_seconds is None else now + ttl_seconds


def _is_renewed(row: _Previewed, live: ScanItem | None, read_after: float) -> bool:
    """Returns whether ``keep``, which changes no revision, has added or extended the key's TTL since the preview."""
    if live is None or live.ttl_seconds is None:
        return False
    return row.expires_at is None or read_after + live.ttl_seconds > row.expires_at + RENEWAL_SECONDS_MIN


def _joined(rows: Iterator[Row], items: Iterator[ScanItem]) -> Iterator[tuple[bytes, Row | None, ScanItem | None]]:
    """Merge two sequences that are sorted by key, and yield each key with its row and its item."""
    item = next(items, None)
    for row in rows:
        while item is not None and item.key < row.key:
            yield item.key, None, item
            item = next(items, None)
        if item is not None and item.key == row.key:
            yield row.key, row, item
            item = next(items, None)
        else:
            yield row.key, row, None
    while item is not None:
        yield item.key, None, item
        item = next(items, None)
