"""Copies one snapshot of every shard out of a running cluster (docs/operate/backup.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar, runtime_checkable

from shardraft.admin.cut import CutPoint, notify, pin_cut, read_indexes
from shardraft.admin.downloads import Disconnected, Downloads
from shardraft.admin.inventory import Inventory, Node, catch_up_warnings, hold_splits, take_inventory
from shardraft.admin.procedure import OnProgress, Procedure, Result, Sleep, invoke, listed, new_deadline, now, report
from shardraft.errors import ShardraftError, Unavailable
from shardraft.reporting import line_of, size_in_words
from shardraft.requests.recovery import (
    PAUSE_MS_MAX,
    RESUME_US_MAX,
    PauseRequest,
    PinRequest,
    RecoveryReply,
    ReplicaInfo,
)
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.shards.splits import Split
from shardraft.types import NEVER_US, NO_HOST, HostId, Index, ShardId

Result_co = TypeVar("Result_co", covariant=True)

PAUSES_MS: Final = (2_000, 2_000, 4_000, 4_000, 8_000, PAUSE_MS_MAX)
"""For each attempt of a backup, how many milliseconds it may pause new cross-shard transactions.

Slow disks need the longer pauses. If the last attempt fails, the backup fails.
"""
STALE_WARNING: Final = "warning: a stale backup may contain only part of a cross-shard transaction"

_RETRY_US: Final = 200_000
_KEEPALIVE_US: Final = 30_000_000


class BackupSink(Protocol[Result_co]):
    """Receives the snapshots in shard map order. ``storage.backup_file.BackupFile`` writes them to a file."""

    def begin(self, shard_map: ShardMap, taken_us: int, founding_id: bytes) -> None:
        """Start the backup. If this is called again, discard everything written so far."""

    def write(self, chunk: bytes) -> None: ...

    def commit_shard(self) -> None:
        """Mark the chunks written since the last commit as a complete snapshot."""

    def discard_shard(self) -> None:
        """Drop the chunks written since the last commit, because their source failed."""

    def finish(self) -> Result_co: ...

    def close(self) -> None:
        """Release resources, and discard the backup if it is unfinished. The caller of ``back_up`` must call this."""


@runtime_checkable
class RecordsStaleness(Protocol):
    """An optional method of a ``BackupSink``."""

    def record_stale(self, stale: bool) -> None:
        """Record whether the backup is taken with ``stale``. Called before ``begin``."""


def back_up(
    endpoints: Sequence[str],
    sink: BackupSink[Result],
    wall_us: int,
    *,
    stale: bool,
    on_progress: OnProgress = None,
    founding_id: Callable[[], bytes] = bytes,
    timeout_us: int | None = None,
) -> Procedure[Result]:
    """Back up every shard into ``sink``, and return the result of ``sink.finish``.

    After a shard first fails, it is retried for as long as the caller's timeout, to outlast an election or a replica
    move. After a break, the backup waits ``RESUME_US_MAX`` for a host, unless an explicit ``timeout_us`` is shorter.
    """
    found = yield from take_inventory(endpoints, stale=stale)
    if stale:
        yield from report(on_progress, STALE_WARNING)
    founding = founding_id()
    wait_us = RESUME_US_MAX if timeout_us is None else min(timeout_us, RESUME_US_MAX)

    def begin(shard_map: ShardMap) -> None:
        if isinstance(sink, RecordsStaleness):
            sink.record_stale(stale)
        sink.begin(shard_map, wall_us, founding)

    try:
        yield from _Backup(found, sink, begin, stale, on_progress, wait_us).run()
    except Disconnected as error:
        raise Unavailable(str(error)) from None
    result = yield from invoke(sink.finish)
    if not stale:  # A stale backup may lack acknowledged writes, so it must not silence the alert about old backups.
        yield from notify(found, found.hosts, PauseRequest(0, completed_backup_us=wall_us))
    return result


class _Restart(Exception):
    """Raised to start a new attempt of the backup, because this attempt's snapshots would not be consistent."""


class _RangeMoved(_Restart):
    """Raised if a split has made a snapshot's key range differ from the shard map in the backup file's header."""


class _SnapshotLost(Exception):
    """Raised if a source offers a snapshot that has other transactions than the pinned snapshot."""


class _Backup:
    """One backup, over all its attempts.

    Until a cluster has run a cross-shard transaction, any set of snapshots is consistent. After that, the backup pauses
    transactions and *pins* the snapshots: hosts take them at once, and retain them until they are downloaded. Splits
    are blocked until all snapshots are pinned or saved. If a split happens anyway, a new attempt starts.
    """

    def __init__(
        self,
        found: Inventory,
        sink: BackupSink[object],
        begin: Callable[[ShardMap], None],
        stale: bool,
        on_progress: OnProgress,
        wait_us: int,
    ) -> None:
        self._found = found
        self._shards = found.shard_map.shards
        self._sink = sink
        self._begin = begin
        self._stale = stale
        self._on_progress = on_progress
        self._needs_cut = not stale and any(each.transaction_index for each in found.holdings)
        self._cut: dict[ShardId, CutPoint] = {}
        self._wait_us = wait_us
        self._downloads = Downloads(found, {}, wait_us, stale=stale)
        self._failures: Counter[HostId] = Counter()
        self._held_us = -NEVER_US
        self._saved_from: dict[ShardId, ReplicaInfo] = {}

    def run(self) -> Procedure[None]:
        reason = ""
        for pause_ms in PAUSES_MS:
            if reason:
                yield from report(self._on_progress, f"starting again: {reason}")
                # Block splits before the shard map is read again, so that no split makes the new map outdated.
                yield from hold_splits(self._found, is_held=True)
                yield from self._refresh()
            try:
                yield from self._attempt(pause_ms)
            except Exception as error:
                yield from self._release()
                if not isinstance(error, _Restart):
                    raise
                reason = str(error)
                self._needs_cut |= not isinstance(error, _RangeMoved)
            else:
                yield from self._release()
                return
        raise Unavailable(
            f"no consistent backup after {len(PAUSES_MS)} attempts ({reason}): check `shardraft health`, or use "
            "--stale, which may save only part of a transaction"
        )

    def _attempt(self, pause_ms: int) -> Procedure[None]:
        self._cut, self._saved_from = {}, {}
        self._downloads = Downloads(self._found, {}, self._wait_us, stale=self._stale)
        yield from hold_splits(self._found, is_held=True)
        yield from self._retry(self._check_data if self._stale else self._check_map)
        shard_map = _stale_map(self._found) if self._stale else self._found.shard_map
        self._shards = shard_map.shards
        yield from invoke(self._begin, shard_map)
        if self._needs_cut:
            # Wait until every shard has a leader, so that transactions are not paused for an attempt that must fail.
            yield from self._retry(lambda: read_indexes(self._found, self._shards))
            try:
                self._cut = yield from pin_cut(self._found, pause_ms, self._failures)
            except ShardraftError as error:
                raise _Restart(line_of(error)) from error
            self._downloads = Downloads(self._found, self._cut, self._wait_us)
            yield from hold_splits(self._found, is_held=False)
        for shard in self._shards:
            yield from self._retry(partial(self._save_shard, shard))
        for warning in catch_up_warnings(self._found, self._saved_from) if self._stale else ():
            yield from report(self._on_progress, warning)

    def _check_data(self) -> Procedure[None]:
        """Raise ``Unavailable`` if a stale backup has no source for some shards."""
        yield from ()
        held = {each.shard for each in _stale_sources(self._found)}
        if missing := sorted(each.shard for each in _stale_map(self._found).shards if each.shard not in held):
            raise Unavailable(
                f"no reachable replica has data of shards {listed(missing, ',')}: start a host, or add a learner that "
                "has copied them with --endpoint"
            )

    def _check_map(self) -> Procedure[None]:
        """Raise ``Unavailable`` if a replica's range shows a split that the shard map lacks.

        A replica that installed a snapshot from after a split is briefly ahead of its host's map.
        """
        yield from ()
        for each in self._found.filled_holdings:
            shard = self._found.shard_map.shard_by_id(each.shard)
            if each.replica and shard is not None and not each.covers(shard.key_range):
                raise Unavailable(f"shard {each.shard} was split, and no reachable host has the new shard map yet")

    def _release(self) -> Procedure[None]:
        """Make the hosts allow splits again, and drop the snapshots that they retain for this backup.

        Closing the connections would do the same after a delay, but the router's connections may outlive this
        procedure.
        """
        yield from hold_splits(self._found, is_held=False)
        if self._needs_cut or self._found.shard_map.may_split:
            yield from notify(self._found, self._found.nodes, PinRequest(0))
        elif self._downloads.fetch_ids:
            yield from notify(self._found, self._downloads.fetch_ids, PinRequest(0))

    def _refresh(self) -> Procedure[None]:
        yield Sleep(_RETRY_US)
        try:
            self._found = yield from take_inventory(self._found.endpoints)
        except Unavailable:
            yield from self._downloads.reconnect()
            self._found = yield from take_inventory(self._found.endpoints)

    def _retry(self, step: Callable[[], Procedure[object]]) -> Procedure[None]:
        deadline_us = 0
        while True:
            try:
                yield from step()
                return
            except Unavailable:
                deadline_us = deadline_us or (yield from new_deadline())
                if (yield from now()) >= deadline_us:
                    raise
            yield from self._refresh()

    def _sources(self, shard: Shard) -> Procedure[tuple[Index, list[ReplicaInfo]]]:
        """Return the index that the snapshot must reach, and the replicas to fetch it from, best first."""
        holdings = _stale_sources(self._found) if self._stale else self._found.filled_holdings
        replicas = [each for each in holdings if each.shard == shard.shard]
        leader = pinned_on = NO_HOST
        if self._stale:
            replicas = [each for each in replicas if each.end == shard.key_range.end] or replicas
            index = max((each.commit_index for each in replicas), default=0)
            replicas = [each for each in replicas if each.commit_index == index]
        elif self._cut:
            pinned_on, index = self._cut[shard.shard].pinned_on, self._cut[shard.shard].index
        else:
            leader, index = (yield from read_indexes(self._found, [shard]))[shard.shard]
        # Prefer followers: they are less busy than the leader, and lag less than learners.
        replicas.sort(
            key=lambda each: (each.host != pinned_on, not each.replica, each.host == leader, -each.commit_index)
        )
        if self._stale:
            replicas.sort(key=lambda each: not each.has_caught_up)
        return index, replicas

    def _save_shard(self, shard: Shard) -> Procedure[None]:
        index, replicas = yield from self._sources(shard)
        errors = []
        for replica in replicas:
            node = self._found.nodes[replica.host]
            try:
                size_bytes = yield from self._download(node, shard, index)
            except ShardraftError as error:
                errors.append(f"{node.name}: {line_of(error)}")
                yield from invoke(self._sink.discard_shard)
                continue
            yield from invoke(self._sink.commit_shard)
            self._saved_from[shard.shard] = replica
            position = f"{self._shards.index(shard) + 1} of {len(self._shards)}"
            line = f"shard {shard.shard} ({position}): {size_in_words(size_bytes)} from {node.name}"
            yield from report(self._on_progress, line)
            return
        raise Unavailable(f"cannot back up shard {shard.shard} ({'; '.join(errors) or 'no replica is reachable'})")

    def _download(self, node: Node, shard: Shard, index: Index) -> Procedure[int]:
        size_bytes = 0

        def write(chunk: bytes) -> Procedure[None]:
            nonlocal size_bytes
            manifest = b"" if size_bytes else chunk
            size_bytes += len(chunk)
            yield from invoke(self._sink.write, chunk)
            yield from report(self._on_progress, size_bytes=len(chunk), manifest=manifest)
            yield from self._renew_split_hold()

        try:
            yield from self._downloads.download(node, shard.shard, index, partial(self._check, shard), write)
        except _SnapshotLost:
            host = self._cut[shard.shard].pinned_on
            self._failures[host] += 1
            cause = yield from self._downloads.cause_of_loss(host)
            raise _Restart(f"the snapshot of shard {shard.shard} was lost: {cause}") from None
        return size_bytes

    def _renew_split_hold(self) -> Procedure[None]:
        """Renew the hold periodically, and after each break, because it ends with its connection."""
        if self._cut or not self._found.shard_map.may_split:
            return
        now_us = yield from now()
        if now_us >= self._held_us + _KEEPALIVE_US or self._downloads.broken_us > self._held_us:
            self._held_us = now_us
            yield from hold_splits(self._found, is_held=True)

    def _check(self, mapped: Shard, snapshot: RecoveryReply) -> None:
        """Raise ``_Restart`` or ``_SnapshotLost`` if ``snapshot`` would be inconsistent with the other snapshots.

        A snapshot that was taken later than the pinned snapshot is acceptable, unless a split or a cross-shard
        transaction has changed the shard in between.
        """
        shard = mapped.shard
        if snapshot.end != mapped.key_range.end:
            raise _RangeMoved(f"shard {shard} was split")
        point = self._cut.get(shard)
        if point is None:
            if snapshot.transaction_index and not self._stale:
                raise _Restart("the cluster ran its first cross-shard transaction")
        elif snapshot.transaction_index != point.transaction_index:
            raise _SnapshotLost


def _stale_sources(found: Inventory) -> list[ReplicaInfo]:
    """Return the replicas that have committed data, which excludes those that still await their first copy.

    Even a shard without keys has a committed entry, from its first leader.
    """
    return [each for each in found.filled_holdings if each.commit_index]


def _stale_map(found: Inventory) -> ShardMap:
    """Return the shard map for ``backup --stale``, which saves whatever the reachable replicas have.

    A split is undone in this map if one of its halves has no reachable replica, but a replica from before the split is
    reachable.
    """
    shard_map, holdings = found.shard_map, _stale_sources(found)
    kept: tuple[Split, ...] = ()
    unsplit: set[ShardId] = set()
    for split in shard_map.splits:
        if split.parent in unsplit:
            unsplit.add(split.child)
            continue
        parents = [each for each in holdings if each.shard == split.parent]
        has_child = any(each.shard == split.child for each in holdings)
        is_narrowed = any(each.end and each.end <= split.boundary for each in parents)
        has_unsplit_parent = any(not each.end or each.end > split.boundary for each in parents)
        if has_unsplit_parent and not (has_child and is_narrowed):
            unsplit.update((split.parent, split.child))
        else:
            kept = (*kept, split)
    return shard_map if kept == shard_map.splits else shard_map.with_splits(kept, shard_map.epoch)
