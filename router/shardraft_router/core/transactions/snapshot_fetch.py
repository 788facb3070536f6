"""Fetches the keys and ranges of a read-only attempt as of one moment, so that the next attempt cannot conflict.

A function may read other keys in each attempt, such as those that the rows refer to. The next snapshot then also has up
to eight prefixes that these keys share with earlier ones, with about 4,096 rows of each.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from shardraft.errors import PermissionDenied, TooLarge
from shardraft.requests import Consistency
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Revision
from shardraft_router.core.calls import Call, MapWait, ReadGroup, detached
from shardraft_router.core.scans.cursors import PageReader
from shardraft_router.core.tasks import Steps
from shardraft_router.core.transactions.range_snapshots import KnownRange, RangeSnapshot
from shardraft_router.core.transactions.workspace import Workspace

KEYS_ONLY_READS_MAX: Final = 4
"""The most snapshot reads of keys alone that one fetch makes. If none yields all values, the fetch has no result."""


class SnapshotReader(PageReader, Protocol):
    """The part of ``RouterCore`` that snapshot reads of ranges use."""

    def submit_routed(self, call: Call) -> None: ...

    def read_many(self, keys: Sequence[bytes], consistency: Consistency, deadline_us: int) -> ReadGroup: ...


def await_newer_map(core: SnapshotReader, epoch: int, deadline_us: int) -> Steps:
    """Wait for the map of the split that divided a range. The request is then sent again, with the new parts.

    Running the function again instead would never end if splits followed each other faster than it runs.
    """
    call = MapWait(epoch, deadline_us)
    core.submit_routed(call)
    yield call
    if call.error is not None:
        raise detached(call.error)


class SnapshotFetch:
    """One fetch. After ``run``, ``values``, ``ranges`` and ``revisions`` are from one moment, or all are empty.

    It covers what ``workspace`` has read, and as much of the ranges ``prefixes`` as fits.
    """

    def __init__(self, core: SnapshotReader, workspace: Workspace, prefixes: list[KeyRange], deadline_us: int) -> None:
        self.values: dict[bytes, tuple[bytes | None, Revision]] = {}
        """The value and revision of each single key, and of each row of ``ranges``."""
        self.ranges: list[KnownRange] = []
        self.revisions: list[tuple[KeyRange, Revision]] = []
        """See ``Workspace.snapshot_revisions``."""
        self.unfetched: set[bytes] = set()
        """The keys in ``values`` of which only the revision is known."""
        self._core = core
        self._prefixes = prefixes
        self._workspace = workspace
        self._deadline_us = deadline_us

    def run(self) -> Steps:
        """Raises ``TooLarge`` if the single keys alone exceed one reply, and the error of any failed read."""
        if self._prefixes:
            try:
                yield from self._read_if_it_fits(True)
            except PermissionDenied:  # The keys of locks and other keys share no prefix that a certificate covers.
                self._prefixes = []
        elif not self._workspace.named_rows and all(scan.keys_only for scan in self._workspace.scans):
            yield from self._read_keys_only()
        if not self.ranges:
            yield from self._read_if_it_fits(False)
        if not self.ranges:
            yield from self._read_without_values()
        for known in self.ranges:
            self.unfetched.update(known.unfetched.difference(self.values))
            for key, value, revision in known.rows:
                self.values.setdefault(key, (value, revision))

    def _read_keys_only(self) -> Steps:
        yield from self._read(self._workspace.single_keys(), True, False)
        for known in self.ranges:
            known.unfetched = {row[0] for row in known.rows}

    def _read_if_it_fits(self, with_prefix_rows: bool) -> Steps:
        try:
            yield from self._read(self._workspace.single_keys(), False, with_prefix_rows)
        except TooLarge:
            return

    def _read(self, keys: list[bytes], keys_only: bool, with_prefix_rows: bool) -> Steps:
        core = self._core
        shard_map = core.shard_map
        assert shard_map is not None
        snapshot = RangeSnapshot(shard_map, keys)
        snapshot.add_rows(self._workspace.scans, core.limits.batch_operations_max, keys_only)
        snapshot.add_prefixes(self._prefixes, with_prefix_rows)
        call = snapshot.call(self._deadline_us)
        core.submit_routed(call)
        yield call
        if call.error is not None:
            raise detached(call.error)
        if snapshot.is_divided(call):
            yield from await_newer_map(core, shard_map.epoch, self._deadline_us)
            yield from self._read(keys, keys_only, with_prefix_rows)
        else:
            self.values, self.ranges, self.revisions = (
                snapshot.values(call),
                snapshot.ranges(call),
                snapshot.revisions(call),
            )

    def _read_without_values(self) -> Steps:
        """Fetch ranges whose values exceed one reply.

        A key and a revision identify a value, so the values may come from earlier or later plain reads. A key that
        changes too often for that is named in the next snapshot read, which then returns its value.
        """
        workspace, named = self._workspace, self._workspace.single_keys()
        seen = {key: read for key, read in workspace.reads.items() if key not in workspace.unfetched}
        unneeded = workspace.only_listed_keys()
        for _ in range(KEYS_ONLY_READS_MAX):
            yield from self._read(named, True, False)
            seen.update(self.values)
            missing = self._missing(seen, unneeded)
            if missing:
                group = self._core.read_many(missing, Consistency.LINEARIZABLE, self._deadline_us)
                group.continues = True
                yield group
                if group.error is not None:
                    raise detached(group.error)
                found, revisions = group.found(), group.revisions()
                seen.update({key: (found.get(key), revisions[index]) for index, key in enumerate(missing)})
                missing = self._missing(seen, unneeded)
            if not missing:
                for known in self.ranges:
                    _fill_values(known, seen, unneeded)
                return
            named = named + missing
        self.values, self.ranges, self.revisions = {}, [], []

    def _missing(self, seen: dict[bytes, tuple[bytes | None, Revision]], unneeded: set[bytes]) -> list[bytes]:
        """Return the needed keys of ``ranges`` whose revision is not the one in ``seen``."""
        rows = [row for known in self.ranges for row in known.rows if row[0] not in unneeded]
        return list(dict.fromkeys([row[0] for row in rows if row[0] not in seen or seen[row[0]][1] != row[2]]))


def _fill_values(known: KnownRange, seen: dict[bytes, tuple[bytes | None, Revision]], unneeded: set[bytes]) -> None:
    known.unfetched = {row[0] for row in known.rows if row[0] in unneeded}
    known.rows = [(key, b"" if key in unneeded else seen[key][0] or b"", revision) for key, _, revision in known.rows]
