"""Requests an early merge from the state thread if the dead rows in the runs justify it (``kv.dead_rows``)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import countOf

from shardraft.kv.dead_rows import DeadRows
from shardraft.kv.state_machine import MachineImage


class MergeDemand:
    """Shared by the readers and the state thread. It has no lock, because a lost update only delays a merge."""

    def __init__(self) -> None:
        self.runs_bytes = 0
        """The size of the visible runs, which the state thread assigns."""
        self.state_bytes = 0
        """The size of the visible runs and the main tree, which the state thread assigns."""
        self.is_requested = False
        """Set by a reader or a flush, and cleared by the state thread when it starts a merge of all runs."""
        self.on_request: Callable[[], object] = lambda: None
        """Called for each request, on the thread that makes it."""
        self._dead_rows = DeadRows()

    def add(self, skipped_rows: int) -> None:
        self._dead_rows.skipped += skipped_rows
        if skipped_rows and self._dead_rows.justify(self.runs_bytes):
            self._request()

    def flushed(self, images: Sequence[MachineImage]) -> None:
        """Request a merge before any read has to skip the deletions in ``images``, if they justify one.

        No read may ever come. So they must justify rewriting the whole state, which is the most that a merge can cost.
        """
        dead_rows = DeadRows()
        dead_rows.skipped = sum(len(image.changes) for image in images)
        if dead_rows.justify(self.state_bytes):  # Otherwise the pass over the records is not needed.
            dead_rows.skipped = sum(countOf(image.changes.values(), None) for image in images)
            if dead_rows.justify(self.state_bytes):
                self._request()

    def _request(self) -> None:
        self._dead_rows.skipped = 0
        self.is_requested = True
        self.on_request()
