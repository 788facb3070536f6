"""An in-memory replica whose every state is whole across shards (docs/protocol/cuts.md, "In-memory replicas")."""

from __future__ import annotations

from collections.abc import Callable

from shardraft.errors import Compacted, ShardraftError
from shardraft.requests import Consistency, PollProgress, ShardChanges
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import ShardId
from shardraft_router.core.cuts.context import CutReader
from shardraft_router.core.exchange import FINAL_ERRORS, Exchange
from shardraft_router.core.freshness import Demand, Freshness
from shardraft_router.core.routing.links import Link
from shardraft_router.core.routing.replicas import Replicas
from shardraft_router.core.scans.cursors import Row
from shardraft_router.core.tasks import CoreTasks, Steps
from shardraft_router.core.watches.cohorts import Cohort, CohortCursor, Watcher
from shardraft_router.core.watches.cut_listing import CutListing, spans_shards
from shardraft_router.core.watches.local_replica import (
    CURRENT,
    LEADER_WAIT_US,
    STALE_AFTER_US,
    LocalReplica,
    ReplicaOptions,
    ReplicaPoller,
)
from shardraft_router.core.watches.polling import PollAttempt, Poller
from shardraft_router.core.watches.positions import UNWATCHED, position_of
from shardraft_router.core.watches.replica_store import ReplicaShard


class WholeReplicaPoller(ReplicaPoller):
    """Passes pages through a gate, as for a whole watch, and lets the replica publish after each message."""

    def __init__(self, replica: WholeReplica, replicas: Replicas, exchange: Exchange, hold_us: int) -> None:
        super().__init__(replica, replicas, exchange, hold_us)
        self._whole = replica
        self._advanced: list[CohortCursor] = []

    def _received(
        self, attempt: PollAttempt, cursor: CohortCursor, page: ShardChanges, link: Link, now_us: int
    ) -> None:
        if not self._whole.uses_cuts:
            super()._received(attempt, cursor, page, link, now_us)
            return
        self._whole.shards[cursor.shard].tier = link.tier + 1
        self._advanced.append(cursor)
        Poller._received(self, attempt, cursor, page, link, now_us)

    def _advance(self, attempt: PollAttempt, progress: PollProgress, link: Link, now_us: int) -> None:
        if self._whole.uses_cuts:
            self._advanced += attempt.cursors
        super()._advance(attempt, progress, link, now_us)

    def _wake(self, woken: list[Watcher]) -> None:
        """Do nothing, because ``_release_group`` empties the backlog after each message."""

    def _release_group(self, cohort: Cohort, now_us: int) -> None:
        if self._whole.uses_cuts:
            advanced = cohort.cursors if cohort.gate is not None and cohort.gate.has_news else self._advanced
            self._advanced = []
            if cohort not in self._cohorts:
                advanced = []
            super()._release_group(cohort, now_us)
            self._whole.absorb(advanced, now_us)


class WholeReplica(LocalReplica):
    """Loads all shards at one cut, and then publishes whole groups of changes.

    It works like its base class below the level of cuts, and while its keys are in one shard.
    """

    def __init__(
        self,
        core: CutReader,
        tasks: CoreTasks,
        replicas: Replicas,
        exchange: Exchange,
        options: ReplicaOptions,
        on_change: Callable[[], object],
    ) -> None:
        super().__init__(core, tasks, replicas, exchange, options, on_change)
        self.uses_cuts = False
        self._reader = core
        self._is_loading = False
        self._is_staging = False
        """Whether changes are staged, because a new listing is still older than what readers see."""
        self._published = position_of((), 0)
        """While the replica loads or stages, the highest revisions that readers may have seen."""

    def _new_poller(self, replicas: Replicas) -> ReplicaPoller:
        return WholeReplicaPoller(self, replicas, self._exchange, self._hold_us)

    def _new_watcher(self) -> Watcher:
        watcher = super()._new_watcher()
        watcher.is_whole = True
        return watcher

    def _switch_to_cuts(self) -> None:
        """Begin to use cuts, if the replica now needs them."""
        if self.uses_cuts or not self.shards:
            return
        if not (self._exchange.uses_cuts and spans_shards(self._shard_map, self._watcher.keys)):
            return
        self.uses_cuts = self._must_subscribe = True
        self._poller.leave(self._watcher)
        shards = self.shards.values()
        polled = [(shard.span, shard.position) for shard in shards if shard.position is not None]
        self._watcher.floor = position_of(polled, UNWATCHED)
        if any(each.position is None or each.staged or each.staged_index != each.index for each in shards):
            self._reload()

    def _has(self, shard: ReplicaShard) -> bool:
        return not self.uses_cuts and super()._has(shard)  # This ends the loads of single shards.

    def _begin_load(self, shard: ReplicaShard) -> None:
        self._switch_to_cuts()
        if self.uses_cuts:
            self._reload()
        else:
            super()._begin_load(shard)

    def follow_splits(self, shard_map: ShardMap) -> None:
        former = self.shards
        super().follow_splits(shard_map)
        if self.uses_cuts:
            for shard in self.shards.values():
                if shard is not former.get(shard.shard):
                    shard.is_staged_inherited = shard.is_inherited

    def _refused(self, error: ShardraftError | None) -> None:
        if self.uses_cuts:
            self._remember_published()
        super()._refused(error)

    # --- polling

    def flush(self, now_us: int) -> None:
        self._switch_to_cuts()
        super().flush(now_us)

    def _subscribe(self) -> None:
        if not self.uses_cuts:
            super()._subscribe()
        elif not self._is_loading:
            self._poller.leave(self._watcher)
            self._poller.join(self._watcher)

    def renew_age(self, cursors: list[CohortCursor], as_of_us: int, now_us: int) -> None:
        if not self.uses_cuts:
            super().renew_age(cursors, as_of_us, now_us)

    def absorb(self, cursors: list[CohortCursor], now_us: int) -> None:
        """Stage the watcher's backlog and what ``cursors`` have proved, and publish that if readers may see it."""
        if self._is_loading or self.is_closed:
            return
        watcher, shard_map = self._watcher, self._shard_map
        changed: dict[ShardId, ReplicaShard] = {}
        while watcher.backlog:
            change = watcher.pop()
            shard = self.shards[shard_map.locate(change.key)[0].shard]
            self.store.stage(shard, change.key, change.value, change.revision)
            changed[shard.shard] = shard
        for cursor in cursors:
            shard = self.shards[cursor.shard]
            shard.staged_as_of_us = max(shard.staged_as_of_us, cursor.as_of_us)
            if cursor.index:
                shard.staged_index = max(shard.staged_index, cursor.index)
                shard.is_staged_inherited = False
            changed[cursor.shard] = shard
        if self._is_staging:
            self._publish_listing()
        else:
            self._publish_all(list(changed.values()))
        self._check_size()
        self.resume_direct_reads(now_us)

    def _publish_all(self, shards: list[ReplicaShard]) -> None:
        if any(shard.staged for shard in shards):
            self.direct_until_ns = 0
        self.version += 1
        has_changed = False
        for shard in shards:
            has_changed |= self.store.publish(shard)
        self.version += 1
        self._announce(has_changed)

    def history_lost(self, watcher: Watcher, error: Compacted) -> None:
        if self.uses_cuts:
            self.reloads += 1
            self._reload()
        else:
            super().history_lost(watcher, error)

    # --- loading

    def _reload(self) -> None:
        """Load all shards at a new cut. Readers see the old state until the new one includes it."""
        if not self._is_loading:
            self._poller.leave(self._watcher)
            self._remember_published()
            while self._watcher.backlog:
                self._watcher.pop()
            self._is_loading = True
            self._tasks.spawn(self._load_at_cut())

    def _remember_published(self) -> None:
        if not (self._is_loading or self._is_staging):
            progress = self._watcher.progress()
            reached = progress.position.watched(KeyRange()) if self.is_loaded else []
            self._published = self._published.joined(position_of(reached, 0))
            for keys, _, last in progress.parts:
                self._published = self._published.joined(position_of([(keys, last)], 0))

    def _load_at_cut(self) -> Steps:
        must_wait = any(shard.index for shard in self.shards.values())
        hold_us = self._core.limits.watch_hold_ms * 1000
        while self._is_loading and not self.is_closed:
            if must_wait:  # Replicas that lost their history together should not all scan at the same moment.
                yield self._tasks.sleep(1 + self._exchange.random.randrange(hold_us))
            while self._awaits_connection and not self.is_closed:
                yield self._tasks.sleep(hold_us)
            must_wait = True
            yield from self._list()

    def _list(self) -> Steps:
        """Stage the keys at one cut and start polling from there, unless the listing fails."""
        policy, keys = self.options.policy, self._watcher.keys
        freshness: Freshness = CURRENT
        bound_us = policy.age_us_max if isinstance(policy, Demand) else None
        if bound_us or policy is Consistency.STALE:
            # A cut without rows shows quickly whether all shards have leaders, even on a slow link.
            probe = CutListing(self._reader, keys, CURRENT, False)
            wait_us = STALE_AFTER_US + (LEADER_WAIT_US if bound_us else 0)
            yield from probe.read(self._tasks, min(self._timeout_us(), wait_us), lambda _: not self.is_closed)
            if probe.error is not None:
                self.load_error = probe.error
                freshness = Demand(bound_us) if bound_us else Consistency.STALE
        shards = self.shards
        for shard in shards.values():
            self.store.begin_load(shard)
            shard.position, shard.staged_index = None, 0
        listing = CutListing(self._reader, keys, freshness, True)
        yield from listing.read(self._tasks, self._timeout_us(), lambda rows: self._stage_rows(shards, rows))
        if isinstance(listing.error, FINAL_ERRORS):
            self._refused(listing.error)
        elif listing.error is not None:
            self.load_error = listing.error
        elif shards is self.shards and not self.is_closed:
            self._continue_after(listing)

    def _stage_rows(self, shards: dict[ShardId, ReplicaShard], rows: list[Row]) -> bool:
        """Stage ``rows``. Returns False if the replica has been closed, or ``shards`` have been split."""
        if shards is not self.shards:
            return False
        shard_map = self._shard_map
        for key, value, revision, _ in rows:
            self.store.stage(shards[shard_map.locate(key)[0].shard], key, value if revision else None, revision)
        self._check_size()
        return not self.is_closed

    def _continue_after(self, listing: CutListing) -> None:
        progress = listing.progress()
        self._watcher.floor, self._watcher.parts = progress.position, progress.parts
        for start in listing.scan.starts:
            for owner in self._shard_map.shards_over(start.key_range):
                shard = self.shards.get(owner.shard)
                if shard is not None:
                    shard.staged_index, shard.position = start.index, start.revision
                    shard.staged_as_of_us = max(shard.staged_as_of_us, listing.scan.as_of_us)
                    shard.is_staged_inherited = owner.key_range.start != start.key_range.start
                    shard.tier = max(shard.tier, 1)
        self._is_loading, self._is_staging, self._must_subscribe = False, True, True
        self._publish_listing()

    def _publish_listing(self) -> None:
        position = self._watcher.position()
        shards = list(self.shards.values())
        if position.joined(self._published) == position and all(each.staged_index >= each.index for each in shards):
            self._is_staging = False
            self._publish_all(shards)
