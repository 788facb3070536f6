"""Detects corruption that would make stored keys appear absent.

When a lookup finds no key, the rows on both sides of its position are verified. In addition, an idle host *scrubs* all
rows once a day. The scrub checks that each record of the main tree matches its checksum, that each row sorts after the
previous one and is found by a lookup, and that all rows together match the digests.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from shardraft.kv.records import check_record
from shardraft.storage.environment import Environment
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.digests import DigestedTree, read_rows
from shardraft.storage.state.lookups import misdirected_lookup

SECONDS_BETWEEN: Final = 86_400.0


class Scrubbing:
    """Verifies the main tree and then the expiry index, in small steps, once a day.

    Used only on the state thread. ``clock`` returns seconds.
    """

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
        """Verify the next rows. Returns False if the pass is complete and the next one is not yet due.

        Raises ``StorageError`` on corruption.
        """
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
        with self._environment.reading(tree.name) as transaction, self._environment.error_context(tree.name.decode()):
            cursor, last = transaction.cursor(), tree.audited_to
            rows = read_rows(cursor, last + b"\0")
            for db_key, record in rows:
                if tree is self._keys:
                    check_record(db_key[SHARD_KEY.size :], record)
                if db_key <= last or not cursor.set_key(db_key):
                    raise misdirected_lookup(db_key)
                last = db_key
            tree.audit(rows)
        return bool(rows)
