"""Keeps the rows of an export on disk until all their changes are known (docs/protocol/reads.md, "Whole reads")."""

from __future__ import annotations

import marshal
import sqlite3
from collections.abc import Callable, Iterator
from typing import Final

from shardraft.requests.write_sets import Change, Row, combined, row_after

_SCHEMA: Final = """
CREATE TABLE pages (rows BLOB);
CREATE TABLE changes (position BLOB PRIMARY KEY, change BLOB);
"""


class Spool:
    """The rows of a scan, and one change for each key that changed meanwhile.

    ``order_of`` returns the position of a key. The rows must be added in the order of their positions.
    """

    def __init__(self, database: sqlite3.Connection, order_of: Callable[[bytes], bytes]) -> None:
        database.executescript(_SCHEMA)
        self._database = database
        self._order_of = order_of

    def add(self, rows: list[Row], changes: list[Change]) -> None:
        execute = self._database.execute
        if rows:
            execute("INSERT INTO pages VALUES (?)", (marshal.dumps(rows),))
        for change in changes:
            position = self._order_of(change.key)
            if earlier := execute("SELECT change FROM changes WHERE position = ?", (position,)).fetchone():
                change = combined(_decoded(earlier[0]), change)
            execute("REPLACE INTO changes VALUES (?, ?)", (position, marshal.dumps(tuple(change))))

    def rows(self) -> Iterator[Row]:
        """Yield the rows in order, with the changes applied. A key that a change has created is in its place too."""
        return filter(None, self._merged())

    def _merged(self) -> Iterator[Row | None]:
        changes = self._database.execute("SELECT position, change FROM changes ORDER BY position")
        pending = changes.fetchone()
        for (page,) in self._database.execute("SELECT rows FROM pages ORDER BY rowid"):
            for row in marshal.loads(page):
                position = b"" if pending is None else self._order_of(row[0])
                while pending is not None and pending[0] <= position:
                    if pending[0] == position:
                        row = row_after(row, _decoded(pending[1]))
                    else:
                        yield row_after(None, _decoded(pending[1]))
                    pending = changes.fetchone()
                yield row
        while pending is not None:
            yield row_after(None, _decoded(pending[1]))
            pending = changes.fetchone()


def _decoded(change: bytes) -> Change:
    return Change(*marshal.loads(change))
