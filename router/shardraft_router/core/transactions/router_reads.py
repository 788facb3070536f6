"""The reads that a transaction's function makes through the router, and not through its transaction.

If the attempt writes a key that was read in this way, the new value probably depends on the read. So the commit checks
that revision, or else an update could be lost. Keys that are only read stay unchecked.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from shardraft.kv.commands import ABSENT
from shardraft.requests import Consistency
from shardraft.requests.write_sets import Row
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision
from shardraft_router.core.freshness import Freshness
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.transactions.workspace import Workspace


class RouterRead:
    """The revisions that one call has read, with ``ABSENT`` for a key that does not exist."""

    def __init__(self, freshness: Freshness, revisions: dict[bytes, Revision]) -> None:
        self.is_linearizable = freshness is Consistency.LINEARIZABLE
        self.revisions = revisions

    def revisions_of(self, keys: Collection[bytes]) -> list[tuple[bytes, Revision]]:
        """Return those of ``keys`` that the call has read, with their revisions."""
        return [(key, revision) for key, revision in self.revisions.items() if key in keys]


class RouterScan(RouterRead):
    """The rows that a scan has fetched so far. It has read the keys between them as absent."""

    def __init__(self, wanted: KeyRange, options: ScanOptions) -> None:
        super().__init__(options.consistency, {})
        self._wanted = wanted
        self._options = options
        self._covered: KeyRange | None = None
        """A range of which the scan has fetched every key."""

    def add_page(self, rows: list[Row], is_last: bool) -> None:
        wanted, options = self._wanted, self._options
        for row in rows:
            self.revisions[row[0]] = row[2]
        if is_last and len(self.revisions) != options.limit:
            self._covered = wanted
        elif rows and options.reverse:
            self._covered = KeyRange(rows[-1][0], wanted.end)
        elif rows and options.ordered:
            self._covered = KeyRange(wanted.start, rows[-1][0])

    def revisions_of(self, keys: Collection[bytes]) -> list[tuple[bytes, Revision]]:
        covered, revisions = self._covered, self.revisions
        read = [key for key in keys if key in revisions or (covered is not None and covered.holds(key))]
        return [(key, revisions.get(key, ABSENT)) for key in read]


def require_unchanged(workspace: Workspace, reads: Sequence[RouterRead]) -> None:
    """Make each write in ``workspace`` conditional on what ``reads`` saw of its key. The function must be over."""
    read_by_attempt = set(workspace.reads)
    for read in reads:
        for key, revision in read.revisions_of(workspace.writes):
            # A function may look at a replica before it reads the key properly. That replica may lag in every attempt.
            if not read.is_linearizable and key in read_by_attempt:
                continue
            if workspace.reads.setdefault(key, (b"", revision))[1] != revision:
                workspace.changed_key = key
