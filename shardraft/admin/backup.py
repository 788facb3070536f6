"""Copies one snapshot of every shard out of a running cluster (docs/backup.md)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeVar

from shardraft.admin.inventory import Inventory, Node, fetch_snapshot, take_inventory
from shardraft.admin.procedure import OnProgress, Procedure, Result, Sleep, ask_all, invoke, new_deadline, now, report
from shardraft.errors import ShardraftError, Unavailable, Unimplemented
from shardraft.reporting import line_of
from shardraft.requests import Consistency, ReadReply, ReadRequest
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import NO_HOST, HostId, Index, ShardId

Result_co = TypeVar("Result_co", covariant=True)

_RETRY_US: Final = 200_000
_READ_TIMEOUT_MS: Final = 2_000


class BackupSink(Protocol[Result_co]):
    """Receives the snapshots in shard map order. ``storage.backup_file.BackupFile`` writes them to a file."""

    def begin(self, shard_map: ShardMap, taken_us: int, founding_id: bytes) -> None: ...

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
    yield from invoke(sink.begin, found.shard_map, wall_us, founding_id())
    for shard in found.shard_map.shards:
        deadline_us = 0
        while True:
            try:
                yield from _save_shard(shard, found, sink, stale, on_progress)
                break
            except Unavailable:
                deadline_us = deadline_us or (yield from new_deadline())
                if (yield from now()) >= deadline_us:
                    raise
            yield Sleep(_RETRY_US)
            found = yield from take_inventory(found.endpoints)
    return (yield from invoke(sink.finish))


def _save_shard(
    shard: Shard, found: Inventory, sink: BackupSink[object], stale: bool, on_progress: OnProgress
) -> Procedure[None]:
    replicas = [each for each in found.holdings if each.shard == shard.shard]
    if stale:
        leader, index = NO_HOST, max((each.commit_index for each in replicas), default=0)
        replicas = [each for each in replicas if each.commit_index == index]
    else:
        leader, index = yield from _read_index(shard, found)
    failures = []
    # Prefer followers: they are less busy than the leader, and lag less than learners.
    for source in sorted(replicas, key=lambda each: (not each.replica, each.host == leader, -each.commit_index)):
        node = found.nodes[source.host]
        try:
            size_bytes = yield from _download(node, shard.shard, index, sink, on_progress)
        except ShardraftError as error:
            failures.append(f"{node.name}: {line_of(error)}")
            yield from invoke(sink.discard_shard)
            continue
        yield from invoke(sink.commit_shard)
        count = len(found.shard_map.shards)
        yield from report(on_progress, f"shard {shard.shard} of {count}: {size_bytes / 1e6:,.1f} MB from {node.name}")
        return
    raise Unavailable(f"cannot back up shard {shard.shard} ({'; '.join(failures) or 'no replica is reachable'})")


def _download(
    node: Node, shard: ShardId, index: Index, sink: BackupSink[object], on_progress: OnProgress
) -> Procedure[int]:
    size_bytes = 0

    def write(number: int, chunk: bytes) -> Procedure[None]:
        nonlocal size_bytes
        size_bytes += len(chunk)
        yield from invoke(sink.write, chunk)
        yield from report(on_progress, size_bytes=len(chunk))

    yield from fetch_snapshot(node.endpoint, shard, index, write)
    return size_bytes


def _read_index(shard: Shard, found: Inventory) -> Procedure[tuple[HostId, Index]]:
    """The leader, and the index of a linearizable read, which covers every acknowledged write."""
    key = shard.key_range.start or b"\0"
    read = ReadRequest(0, shard.shard, found.shard_map.epoch, _READ_TIMEOUT_MS, Consistency.LINEARIZABLE, [key])
    voters = [each.host for each in found.holdings if each.shard == shard.shard and each.replica]
    for host in voters + found.outdated:
        (outcome,) = yield from ask_all([found.nodes[host].endpoint], read)
        if isinstance(outcome, ReadReply):
            return host, outcome.applied_index
    raise Unavailable(f"shard {shard.shard} has no leader: use --stale to back up what its remaining replicas hold")
