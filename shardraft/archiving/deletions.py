"""Finds the keys that were deleted in a period, and their last values, for ``revert --undelete``.

Dates select the deletions, never the values: the history is read to the archive's end, whatever the period.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Final

import attrs

from shardraft.archive.replay import KeyVersion, LastValue
from shardraft.archiving.history import History

if TYPE_CHECKING:
    import sqlite3

BURST_PAUSE_US_MAX: Final = 2_000_000
"""A longer pause between deletions ends a burst."""
_RUN_PAUSE_US_MAX: Final = 20_000
"""Deletions that follow each other this closely are a *run*."""
_BULK_KEYS_MIN: Final = 10
"""A run with this many keys is *bulk*, like the deletion of a prefix."""
_BULK_MARGIN_US: Final = 100_000
"""Smaller runs that are this close to bulk belong to it. Listing too few keys with an accident is the worse error."""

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
        self.adjacent = 0
        """The deletions just before and just after the period. If there are any, it may cut through a burst."""
        self._database = database
        self._since_us = since_us
        self._until_us = until_us
        database.executescript(_TABLES)
        for stretch in history.stretches(since_us, on_earlier=self._count_if_adjacent):
            stretch.report_changes(self._follow, with_former=True)
            # A key that exists here may have been deleted again in a gap, or after the archive's end.
            keys = (key for (key,) in database.execute("SELECT key FROM deleted ORDER BY key"))
            for key, value, date_us in stretch.final_values(keys):
                self._set_value(key, value, date_us)

    def _count_if_adjacent(self, change: KeyVersion) -> None:
        distance_us = max(self._since_us - change.date_us, change.date_us - self._until_us)
        self.adjacent += change.event == "delete" and 0 < distance_us <= BURST_PAUSE_US_MAX

    def _follow(self, change: KeyVersion) -> None:
        self._count_if_adjacent(change)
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
            "SELECT deleted_us, deleted_us, count(*), min(key) FROM deleted JOIN counted USING (key) "
            "GROUP BY deleted_us ORDER BY deleted_us"
        )
        return bursts_of(Burst(*row) for row in rows)


def bursts_of(deletions: Iterable[Burst]) -> list[Burst]:
    """Join ``deletions``, which are in order of date. Bulk is joined only with what lies within it or next to it."""
    runs = _joined(deletions, _RUN_PAUSE_US_MAX)
    bulks = _joined((run for run in runs if run.keys >= _BULK_KEYS_MIN), BURST_PAUSE_US_MAX)
    starts_us = [bulk.first_us - _BULK_MARGIN_US for bulk in bulks]

    def bulk_of(run: Burst) -> int | None:
        number = bisect_right(starts_us, run.last_us) - 1
        return number if number >= 0 and run.first_us <= bulks[number].last_us + _BULK_MARGIN_US else None

    return [burst for _, group in groupby(runs, bulk_of) for burst in _joined(group, BURST_PAUSE_US_MAX)]


def _joined(parts: Iterable[Burst], pause_us_max: int) -> list[Burst]:
    joined: list[Burst] = []
    for part in parts:
        if joined and part.first_us - joined[-1].last_us <= pause_us_max:
            joined[-1] = attrs.evolve(joined[-1], last_us=part.last_us, keys=joined[-1].keys + part.keys)
        else:
            joined.append(part)
    return joined
