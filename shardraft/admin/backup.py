"""Copies one snapshot of every shard out of a running cluster (docs/backup.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Protocol, TypeVar

from shardraft.admin.cut import CutPoint, notify, pin_cut, read_indexes
from shardraft.admin.inventory import Inventory, Node, fetch_snapshot, take_inventory
from shardraft.admin.procedure import OnProgress, Procedure, Result, Sleep, invoke, new_deadline, now, report
from shardraft.errors import ShardraftError, Unavailable, Unimplemented
from shardraft.reporting import line_of
from shardraft.requests.recovery import PAUSE_MS_MAX, PauseRequest, PinRequest, RescueReply
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import NO_HOST, HostId, Index, ShardId

Result_co = TypeVar("Result_co", covariant=True)

PAUSES_MS: Final = (2_000, 2_000, 4_000, 4_000, 8_000, PAUSE_MS_MAX)
"""How long each attempt may pause transactions. Slow disks need the longer pauses. After the last, the backup fails."""
STALE_WARNING: Final = "warning: a stale backup may contain only part of a cross-shard transaction"

_RETRY_US: Final = 200_000
_KEEPALIVE_US: Final = 30_000_000


class BackupSink(Protocol[Result_co]):
    """Receives the snapshots in shard map order. ``storage.backup_file.BackupFile`` writes them to a file."""

    def begin(self, shard_map: ShardMap, taken_us: int, founding_id: bytes) -> None:
        """Start the backup. If this is called again, discard everything written so far."""

    def write(self, chunk: bytes) -> None: ...

    def commit_shard(self) -> None:
        """The chunks written since the last commit form a complete snapshot."""

    def discard_shard(self) -> None:
        """Drop the chunks written since the last commit, because their source failed."""

    def finish(self) -> Result_co: ...

    def close(self) -> None:
        """Release resources and discard an unfinished backup. Whoever runs the procedure calls this."""


def back_up(
    endpoints: Sequence[str],
    sink: BackupSink[Result],
    wall_us: int,
    *,
    stale: bool,
    on_progress: OnProgress = None,
    founding_id: Callable[[], bytes] = bytes,
) -> Procedure[Result]:
    """Each shard is retried for one timeout after its first failure, to ride out an election or a move."""
    found = yield from take_inventory(endpoints)
    if found.outdated and not found.holdings:
        raise Unimplemented("the hosts run a version without backups: upgrade one, or use shardraft export")
    if stale:
        yield from report(on_progress, STALE_WARNING)
    begin = partial(sink.begin, found.shard_map, wall_us, founding_id())
    yield from invoke(begin)
    yield from _Backup(found, sink, begin, stale, on_progress).run()
    return (yield from invoke(sink.finish))


class _Restart(Exception):
    """This attempt cannot produce snapshots that agree on transactions."""


class _Backup:
    """Until a cluster has run a transaction, any snapshots fit together, so nothing is paused or pinned."""

    def __init__(
        self,
        found: Inventory,
        sink: BackupSink[object],
        reset: Callable[[], None],
        stale: bool,
        on_progress: OnProgress,
    ) -> None:
        self._found = found
        self._shards = found.shard_map.shards
        self._sink = sink
        self._reset = reset
        self._stale = stale
        self._on_progress = on_progress
        self._needs_cut = not stale and any(each.transaction_index for each in found.holdings)
        self._cut: dict[ShardId, CutPoint] = {}
        self._failures: Counter[HostId] = Counter()
        self._keepalive_us = 0

    def run(self) -> Procedure[None]:
        reason = ""
        for pause_ms in PAUSES_MS:
            if reason:
                yield from report(self._on_progress, f"starting again: {reason}")
                yield from invoke(self._reset)
                yield from self._refresh()
            try:
                yield from self._attempt(pause_ms)
            except Exception as error:
                yield from self._release()
                if not isinstance(error, _Restart):
                    raise
                reason, self._needs_cut = str(error), True
            else:
                yield from self._release()
                return
        raise Unavailable(
            f"no consistent backup after {len(PAUSES_MS)} attempts ({reason}): check `shardraft health`, or use "
            "--stale, which may save only part of a transaction"
        )

    def _attempt(self, pause_ms: int) -> Procedure[None]:
        if self._needs_cut:
            # Do not pause anybody while a shard has no leader.
            yield from self._retry(lambda: read_indexes(self._found, self._shards))
            try:
                self._cut = yield from pin_cut(self._found, pause_ms, self._failures)
            except ShardraftError as error:
                raise _Restart(line_of(error)) from error
        for shard in self._shards:
            yield from self._retry(partial(self._save_shard, shard))

    def _release(self) -> Procedure[None]:
        """The router, and so its connections, may outlive this procedure."""
        if self._needs_cut:
            yield from notify(self._found, self._found.nodes, PinRequest(0))

    def _refresh(self) -> Procedure[None]:
        yield Sleep(_RETRY_US)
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

    def _sources(self, shard: Shard) -> Procedure[tuple[Index, list[Node]]]:
        """The index that the snapshot must reach, and the processes to ask for it, best first."""
        replicas = [each for each in self._found.holdings if each.shard == shard.shard]
        leader = pinned_on = NO_HOST
        if self._stale:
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
        return index, [self._found.nodes[each.host] for each in replicas]

    def _save_shard(self, shard: Shard) -> Procedure[None]:
        index, nodes = yield from self._sources(shard)
        errors = []
        for node in nodes:
            try:
                size_bytes = yield from self._download(node, shard.shard, index)
            except ShardraftError as error:
                errors.append(f"{node.name}: {line_of(error)}")
                yield from invoke(self._sink.discard_shard)
                continue
            yield from invoke(self._sink.commit_shard)
            line = f"shard {shard.shard} of {len(self._shards)}: {size_bytes / 1e6:,.1f} MB from {node.name}"
            yield from report(self._on_progress, line)
            return
        raise Unavailable(f"cannot back up shard {shard.shard} ({'; '.join(errors) or 'no replica is reachable'})")

    def _download(self, node: Node, shard: ShardId, index: Index) -> Procedure[int]:
        size_bytes = 0

        def write(number: int, chunk: bytes) -> Procedure[None]:
            nonlocal size_bytes
            size_bytes += len(chunk)
            yield from invoke(self._sink.write, chunk)
            yield from report(self._on_progress, size_bytes=len(chunk))
            if self._cut and (now_us := (yield from now())) >= self._keepalive_us:
                self._keepalive_us = now_us + _KEEPALIVE_US
                yield from notify(self._found, {each.pinned_on for each in self._cut.values()}, PauseRequest(0, 0))

        yield from fetch_snapshot(node.endpoint, shard, index, write, partial(self._check, shard))
        return size_bytes

    def _check(self, shard: ShardId, snapshot: RescueReply) -> None:
        """A later snapshot can stand in for a pinned one, unless a transaction has touched the shard since."""
        point = self._cut.get(shard)
        if point is None:
            if snapshot.transaction_index and not self._stale:
                raise _Restart("the cluster ran its first cross-shard transaction")
        elif snapshot.transaction_index != point.transaction_index:
            self._failures[point.pinned_on] += 1
            raise _Restart(f"the snapshot of shard {shard} was lost: host {point.pinned_on} failed or lacks disk space")
