"""Keeps the keys of a prefix in an SQLite file, which never has half of a transaction.

    python examples/mirror.py accounts/ accounts.db
    sqlite3 accounts.db 'SELECT key, value, revision FROM mirror'

It uses the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of ``shardraft dev``. Kill
it at any time, even with ``kill -9``, and start it again: it continues after its last commit.
"""

from __future__ import annotations

import sqlite3
import sys
import time
from contextlib import closing, suppress

from shardraft_router.blocking import (
    Change,
    Compacted,
    DeadlineExceeded,
    InvalidArgument,
    Router,
    TooStale,
    Unavailable,
    open_router,
)

SCHEMA = """
    PRAGMA journal_mode = WAL;  -- Other programs can read while this one writes.
    CREATE TABLE IF NOT EXISTS mirror (key BLOB PRIMARY KEY, value BLOB NOT NULL, revision INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS position (id INTEGER PRIMARY KEY, token TEXT NOT NULL);
"""
IDLE_SECONDS = 10
"""How often an idle mirror saves its token. Writes to other keys would otherwise push it out of the hosts' history."""


def commit(database: sqlite3.Connection, changes: list[Change], token: str, *, is_listing: bool = False) -> None:
    """Store ``changes`` together with the token that resumes after them, so that a crash loses both or neither."""
    with database:
        if is_listing:
            database.execute("DELETE FROM mirror")
        for change in changes:
            if change.value is None:
                database.execute("DELETE FROM mirror WHERE key = ?", (change.key,))
            else:
                database.execute("REPLACE INTO mirror VALUES (?, ?, ?)", (change.key, change.value, change.revision))
        database.execute("REPLACE INTO position VALUES (1, ?)", (token,))


def mirror(router: Router, prefix: str, database: sqlite3.Connection) -> None:
    """Resume from the saved token, or else list the keys. Each ``take`` returns only whole transactions."""
    for (token,) in database.execute("SELECT token FROM position").fetchall():
        # The hosts may have dropped the changes after the token, or the cluster may have been restored.
        with suppress(Compacted, InvalidArgument), router.watch(prefix=prefix, token=token) as watch:
            while True:
                commit(database, watch.take(timeout_seconds=IDLE_SECONDS), watch.token)
    with router.follow(prefix=prefix) as watch:
        commit(database, watch.take(), watch.token, is_listing=True)
        while True:
            commit(database, watch.take(timeout_seconds=IDLE_SECONDS), watch.token)


def main(prefix: str, path: str) -> None:
    with closing(sqlite3.connect(path)) as database, open_router() as router:
        database.executescript(SCHEMA)
        while True:
            try:
                mirror(router, prefix, database)
            except (DeadlineExceeded, TooStale, Unavailable) as error:
                print(f"waiting for the cluster: {error}", file=sys.stderr, flush=True)
                time.sleep(1)


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with suppress(KeyboardInterrupt):
        main(sys.argv[1], sys.argv[2])
