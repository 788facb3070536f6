"""Validates a read-only attempt with plain linearizable reads (docs/protocol/transactions.md, "Validation")."""

from __future__ import annotations

from collections.abc import Sequence

from shardraft.errors import ShardraftError
from shardraft.requests import Consistency
from shardraft.requests.cuts import decode_read_indexes
from shardraft.types import INTEGER_MAX, Index, Revision, ShardId
from shardraft_router.core.calls import ReadGroup, detached
from shardraft_router.core.freshness import Frontier
from shardraft_router.core.scans.cursors import MergedScan
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.range_snapshots import RangeSnapshot
from shardraft_router.core.transactions.ranges import ScannedRange
from shardraft_router.core.transactions.snapshot_fetch import SnapshotReader
from shardraft_router.core.transactions.workspace import Workspace


class SecondRead:
    """Shows that an attempt has read the state at the moment when this object is created.

    A key with the same revision in both reads had it at that moment. A key that is absent in the second read was absent
    then too, unless its shard has since deleted a key. Such an entry is above every index that the router had seen.
    """

    def __init__(self, core: SnapshotReader, frontier: Frontier, deadline_us: int) -> None:
        self.changed_key = b""
        """A key that has changed, or the start of a range that has; empty if there is none."""
        self.is_conclusive = False
        """Whether no deletion can have hidden a change. Otherwise only a snapshot read can validate the attempt."""
        self._core = core
        self._deadline_us = deadline_us
        self._seen = frontier.indexes()
        self._deleted: list[tuple[ShardId, Index]] = []

    def run(
        self, workspace: Workspace, scans: Sequence[ScannedRange], absent: list[bytes], present: list[bytes]
    ) -> Steps:
        """Read ``scans`` and the single keys again, all at once. Raises ``TooLarge``, or the error of a read."""
        core, shard_map = self._core, self._core.shard_map
        assert shard_map is not None
        if any(scan.is_too_large for scan in scans):
            return  # Only its number of keys must be unchanged.
        if len(scans) > 1:
            # Whether a transaction is too large must not depend on other clients' deletions.
            snapshot = RangeSnapshot(shard_map, absent)
            snapshot.add_checks(scans)
            snapshot.call(self._deadline_us)
        needs: list[tuple[ShardId, Index, bytes]] = []
        groups = [self._get(keys) for keys in (absent, present) if keys]
        if absent:
            groups[0].needs = needs
        cursors = [MergedScan(core, shard_map, scan.covered, self._options_for(scan)) for scan in scans]
        try:
            for cursor in cursors:
                cursor.step(self._deadline_us)
            for position, cursor in enumerate(cursors):
                yield from self._compare_range(scans[position], cursor)
            for group in groups:
                if not group.done:
                    yield group
                if group.error is not None:
                    raise group.error
                self.changed_key = self.changed_key or workspace.first_changed(group.keys, group.revisions())
        except ShardraftError as error:
            raise detached(error) from error.__cause__
        finally:
            for cursor in cursors:
                cursor.close()
            for group in groups:
                core.cancel(group)
        self._deleted += [(shard, _deleted_index_in(encoded)) for shard, _, encoded in needs]
        self.is_conclusive = all(index <= self._seen.get(shard, 0) for shard, index in self._deleted)

    def _get(self, keys: list[bytes]) -> ReadGroup:
        group = self._core.read_many(keys, Consistency.LINEARIZABLE, self._deadline_us)
        group.continues = True
        return group

    def _options_for(self, scan: ScannedRange) -> ScanOptions:
        limit = len(scan.rows) + 1  # One more row reveals a new key.
        return ScanOptions(
            Consistency.LINEARIZABLE, limit, keys_only=True, continues=True, allows_one_voter=True,
            deleted_indexes=self._deleted,
        )  # fmt: skip

    def _compare_range(self, scan: ScannedRange, cursor: MergedScan) -> Steps:
        found: list[tuple[bytes, Revision]] = []
        while not cursor.finished:
            call = cursor.step(self._deadline_us)
            if call is not None:
                yield call
            else:
                found += [(row[0], row[2]) for row in cursor.take_rows()]
        if found != sorted([(each[0], each[2]) for each in scan.rows]):
            self.changed_key = scan.wanted.start


def _deleted_index_in(needs: bytes) -> Index:
    try:
        return decode_read_indexes(needs)[2]
    except ValueError:
        return INTEGER_MAX  # The host has not reported it.
