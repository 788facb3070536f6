"""Lets reads that keep skipping dead rows in the runs request a merge from the state thread (``kv.dead_rows``)."""

from __future__ import annotations

from collections.abc import Callable

from shardraft.kv.dead_rows import DeadRows


class MergeDemand:
    """Shared by the readers and the state thread. It has no lock, because a lost update only delays a merge."""

    def __init__(self) -> None:
        self.runs_bytes = 0
        """The size of the visible runs, which the state thread assigns."""
        self.is_requested = False
        """Set by a reader, and cleared by the state thread when it starts a merge of all runs."""
        self.on_request: Callable[[], object] = lambda: None
        """Called on the reader's thread for each request."""
        self._dead_rows = DeadRows()

    def add(self, skipped_rows: int) -> None:
        self._dead_rows.skipped += skipped_rows
        if skipped_rows and self._dead_rows.justify(self.runs_bytes):
            self._dead_rows.skipped = 0
            self.is_requested = True
            self.on_request()
