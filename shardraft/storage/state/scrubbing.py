"""Detects corruption that would make stored keys appear absent.

Reads verify only the rows that they meet. In addition, a host *scrubs* all rows once a day. The scrub checks that each
record of the main tree matches its checksum, that each row sorts after the previous one and is found by a lookup, and
that all rows together, and the runs, match the digests. See docs/internals/storage.md, "What only the scrub finds".
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from shardraft.kv.records import check_record
from shardraft.storage.layout import SHARD_KEY
from shardraft.storage.state.digests import DigestedTree, read_rows
from shardraft.storage.state.lookups import misdirected_lookup
from shardraft.storage.state.reading import StateReader

SECONDS_BETWEEN: Final = 86_400.0
"""The time from the start of one pass of the scrub to the start of the next."""
PASS_SECONDS_MAX: Final = SECONDS_BETWEEN / 2
"""A pass is late if it would take longer than this at its rate so far."""


class Scrubbing:
    """Verifies the runs, the main tree and the expiry index, in small steps, once a day.

    Used only on the state thread. ``check_runs`` yields after each run that it has verified. ``clock`` returns seconds.
    """

    def __init__(
        self,
        environment: StateReader,
        keys: DigestedTree,
        expiries: DigestedTree,
        check_runs: Callable[[], Iterator[None]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._environment = environment
        self._keys = keys
        self._trees = (keys, expiries)
        self._check_runs = check_runs
        self._clock = clock
        self._steps: Iterator[None] | None = None
        """The remaining steps of the current pass, or None between passes."""
        self._begun_seconds = -SECONDS_BETWEEN
        self._total_rows = self._checked_rows = 0
        self.completed_at: float | None = None
        """The Unix time at which this process last completed a pass, if it has. Any thread may read it."""

    def step(self) -> bool:
        """Verify the next rows. Returns False if the pass is complete and the next one is not yet due.

        Raises ``StorageError`` on corruption.
        """
        if self._steps is None:
            if self._clock() < self._begun_seconds + SECONDS_BETWEEN:
                return False
            self._steps = self._run_pass()
        for _ in self._steps:
            return True
        self._steps = None
        return False

    def is_late(self) -> bool:
        """Returns whether the current pass must speed up to finish within ``PASS_SECONDS_MAX``."""
        if self._steps is None or not self._checked_rows:
            return False
        fraction = self._checked_rows / max(self._total_rows, self._checked_rows)
        return self._clock() - self._begun_seconds > fraction * PASS_SECONDS_MAX

    def _run_pass(self) -> Iterator[None]:
        self._begun_seconds, self._checked_rows = self._clock(), 0
        with self._environment.reading(self._keys.name) as transaction:
            self._total_rows = sum(transaction.stat(tree.database)["entries"] for tree in self._trees)
        yield from self._check_runs()
        for tree in self._trees:
            while self._audit(tree):
                yield
        self.completed_at = time.time()

    def _audit(self, tree: DigestedTree) -> bool:
        with self._environment.reading(tree.name) as transaction, self._environment.error_context(tree.name.decode()):
            last = tree.audited_to
            rows = read_rows(self._environment.prefetcher.cursor(transaction, tree.name), last + b"\0")
            for db_key, record in rows:
                if tree is self._keys:
                    check_record(db_key[SHARD_KEY.size :], record)
                # A positioned cursor would search its own page first, and so skip the separators that reads depend on.
                if db_key <= last or transaction.get(db_key) is None:
                    raise misdirected_lookup(db_key)
                last = db_key
            tree.audit(rows)
        self._checked_rows += len(rows)
        return bool(rows)
