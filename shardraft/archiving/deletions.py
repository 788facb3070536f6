"""Finds the keys that were deleted in a period, and their last values, for ``revert --undelete``.

Dates select the deletions, never the values: the history is read to the archive's end, whatever the period.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from statistics import median_low
from typing import Final

import attrs

from shardraft.archive.replay import KeyVersion, LastValue
from shardraft.archiving.history import History

BURST_PAUSE_US_MAX: Final = 2_000_000
"""A longer pause between deletions ends a burst."""
_BUSY_FACTOR: Final = 10
"""A second is *busy* if it has this many times the deletions of the median second."""

_TABLES: Final = """
    CREATE TABLE deleted (key PRIMARY KEY, deleted_us, value, ttl_us, ttl_date_us);
    CREATE TABLE counted (key PRIMARY KEY) WITHOUT ROWID;
"""
"""``value`` is NULL for a key that was written again and then expired. ``ttl_us`` was left at ``ttl_date_us``."""


@attrs.frozen(slots=True)
class Burst:
    """Deletions that followed each other closely."""

    first_us: int
    last_us: int
    keys: int
    example: bytes


class Deletions:
    """The keys of ``history`` that were deleted from ``since_us`` to ``until_us``. They are kept in ``database``."""

    def __init__(self, history: History, database: sqlite3.Connection, since_us: int, until_us: int) -> None:
        self.uncertainty_us = 0
        """How late the date of one of these deletions may be."""
        self._database = database
        self._until_us = until_us
        database.executescript(_TABLES)
        for stretch in history.stretches(since_us):
            stretch.report_changes(self._follow, with_former=True)
            # A key that exists here may have been deleted again in a gap, or after the archive's end.
            keys = (key for (key,) in database.execute("SELECT key FROM deleted ORDER BY key"))
            for key, value, date_us in stretch.final_values(keys):
                self._set_value(key, value, date_us)

    def _follow(self, change: KeyVersion) -> None:
        if change.event == "put":
            return
        if change.event == "delete" and change.date_us <= self._until_us:
            self._database.execute("REPLACE INTO deleted (key, deleted_us) VALUES (?, ?)", (change.key, change.date_us))
            self.uncertainty_us = max(self.uncertainty_us, change.uncertainty_us)
        self._set_value(change.key, change.former, change.date_us)

    def _set_value(self, key: bytes, last: LastValue | None, date_us: int) -> None:
        row = (None, None, date_us, key) if last is None else (last.value, last.ttl_us, date_us, key)
        self._database.execute("UPDATE deleted SET value = ?, ttl_us = ?, ttl_date_us = ? WHERE key = ?", row)

    def items(self, now_us: int) -> Iterator[tuple[bytes, bytes, float | None]]:
        """Yield each key with its last value, and with the seconds of its TTL that are left at ``now_us``."""
        rows = self._database.execute("SELECT key, value, ttl_us, ttl_date_us FROM deleted WHERE value IS NOT NULL")
        for key, value, ttl_us, date_us in rows:
            # A clock that is behind must not lengthen the TTLs.
            yield key, value, None if ttl_us is None else (ttl_us - max(0, now_us - date_us)) / 1e6

    def bursts(self, keys: Iterable[bytes]) -> list[Burst]:
        """Group the deletions of ``keys`` by date. An accident stands out even from a steady trickle of deletions."""
        self._database.execute("DELETE FROM counted")
        self._database.executemany("INSERT INTO counted VALUES (?)", ((key,) for key in keys))
        rows = self._database.execute(
            "SELECT min(deleted_us), max(deleted_us), count(*), min(key) FROM deleted JOIN counted USING (key) "
            "GROUP BY deleted_us / 1000000 ORDER BY 1"
        )
        return _joined([Burst(*row) for row in rows])


def _joined(seconds: list[Burst]) -> list[Burst]:
    """Join neighboring seconds, but not a busy one with one that is not."""
    busy_keys_min = _BUSY_FACTOR * median_low([each.keys for each in seconds] or [0])
    bursts: list[Burst] = []
    was_busy = False
    for second in seconds:
        is_busy = second.keys >= busy_keys_min
        if bursts and is_busy == was_busy and second.first_us - bursts[-1].last_us <= BURST_PAUSE_US_MAX:
            bursts[-1] = attrs.evolve(bursts[-1], last_us=second.last_us, keys=bursts[-1].keys + second.keys)
        else:
            bursts.append(second)
        was_busy = is_busy
    return bursts
