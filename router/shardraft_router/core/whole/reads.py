"""A ``get_many`` that returns no part of a transaction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.errors import ShardraftError
from shardraft.requests import Consistency
from shardraft.requests.write_sets import DELETED, RENEWED
from shardraft.shards.keyspace import KeyRange
from shardraft_router.core.calls import detached
from shardraft_router.core.scans.ordered_pages import ScanOptions
from shardraft_router.core.tasks import Steps
from shardraft_router.core.whole.errors import HistoryLost, explained
from shardraft_router.core.whole.repair import Repair, WholeReader

_OPTIONS: Final = ScanOptions(Consistency.LINEARIZABLE)


class WholeRead:
    """Starts a linearizable read of distinct user ``keys``. Once ``run`` has ended, ``group`` has the result."""

    def __init__(self, core: WholeReader, keys: Sequence[bytes], deadline_us: int) -> None:
        self.rounds = [1]
        """The number of rounds of each start."""
        self._core = core
        self._repair = Repair(core, _OPTIONS, self.rounds)
        summary = self._repair.summary if len(keys) <= core.limits.whole_rows_max else None
        self.group = core.read_many(keys, Consistency.LINEARIZABLE, deadline_us, summary)

    @property
    def is_finished(self) -> bool:
        """Whether the first round has given a whole result, so that ``run`` has nothing to do."""
        return self.group.done and self.group.error is None and not self._repair.summary.may_be_torn

    def run(self) -> Steps:
        """Yield the calls to wait for, each of which the caller must cancel if it stops waiting."""
        core, keys, deadline_us = self._core, self.group.keys, self.group.deadline_us
        while True:
            if not self.group.done:
                yield self.group
            try:
                if self.group.error is not None:
                    raise detached(self.group.error)
                if self._repair.summary.may_be_torn:
                    yield from self._apply_changes(deadline_us)
                return
            except HistoryLost:
                self.rounds.append(1)
            except ShardraftError as error:
                if self.rounds == [1]:
                    raise
                raise explained(error) from error.__cause__
            self._repair = Repair(core, _OPTIONS, self.rounds)
            self.group = core.read_many(keys, Consistency.LINEARIZABLE, deadline_us, self._repair.summary)

    def _apply_changes(self, deadline_us: int) -> Steps:
        shard_map, keys = self._core.shard_map, self.group.keys
        assert shard_map is not None
        only = sorted([shard_map.routing_key(key) for key in keys])
        changes = yield from self._repair.catch_up(KeyRange(), KeyRange(), only, deadline_us)
        completing = yield from self._repair.complete(deadline_us)
        offsets = {key: offset for offset, key in enumerate(keys)}
        for change in changes + completing:
            if change.kind == DELETED:
                self.group.replace(offsets[change.key], None, 0)
            elif change.kind != RENEWED:
                self.group.replace(offsets[change.key], change.value, change.revision)
