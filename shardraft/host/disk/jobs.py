"""Executes a turn's disk jobs on a ``Store``. The server and the simulator share this module.

Crash safety rests on the order of the commits here: an install or a removal changes the state first, and the log only
afterwards. So the first half of such a job returns the second as a ``LogJob``. The driver provides the threads: it must
run a ``LogJob`` on the log's thread, after all log batches that were submitted earlier.

Log batches and flushes are not executed here. Each is a single commit, which the server does in steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import attrs

from shardraft.errors import SnapshotFailed, SnapshotRefused
from shardraft.host.events import (
    CatchUpIndexesSaved,
    ChunkStaged,
    Event,
    LevelHeld,
    LevelRaised,
    ReplicaCreated,
    ReplicaRemoved,
    ShardMapPersisted,
    SnapshotInstalled,
    SnapshotNotSpooled,
    SnapshotNotStaged,
    SnapshotRejected,
    SnapshotSpooled,
)
from shardraft.host.ports import Store, install
from shardraft.host.turn import (
    CreateReplica,
    DropSnapshot,
    HoldLevel,
    InstallSnapshot,
    LevelCommand,
    RaiseLevel,
    RemoveReplica,
    ReplicaCommand,
    SaveCatchUpIndexes,
    SnapshotCommand,
    SpoolSnapshot,
    StageChunk,
)
from shardraft.kv.state_machine import MachineState
from shardraft.shards.shard_map import ShardMap
from shardraft.types import ShardId


@attrs.frozen(slots=True)
class ResetLog:
    """The second half of ``command``, whose first half has made ``state`` durable."""

    command: InstallSnapshot
    state: MachineState


@attrs.frozen(slots=True)
class RemoveLog:
    """The second half of a ``RemoveReplica``, whose first half has made the tombstone durable."""

    shard: ShardId


Job: TypeAlias = SnapshotCommand | ReplicaCommand | LevelCommand | ShardMap
LogJob: TypeAlias = ResetLog | RemoveLog
Answer: TypeAlias = Callable[[int], Event]
"""Makes the event that answers a job, given the time at which the host receives it."""


def uses_snapshot_thread(job: Job) -> bool:
    """Returns whether ``job`` does not write to the state, so that it runs on its own thread and delays no flush."""
    return isinstance(job, (SpoolSnapshot, DropSnapshot))


def needs_sweep(job: Job) -> bool:
    """Returns whether ``job`` leaves work for a sweep: rows that no shard owns, or the formats of a new level."""
    return isinstance(job, (InstallSnapshot, RemoveReplica, RaiseLevel))


def is_snapshot_transfer(job: Job) -> bool:
    """Returns whether ``job`` sends or receives a snapshot. A stopping process may skip all such jobs that remain.

    To the host, a skipped job is one that has not failed yet. A split is no transfer, and never fails.
    """
    return job.split is None if isinstance(job, InstallSnapshot) else isinstance(job, (SpoolSnapshot, StageChunk))


def run(store: Store, job: Job) -> Answer | LogJob | None:
    """Run ``job``, and return its answer, its second half, or None if it has neither."""
    if isinstance(job, ShardMap):
        return _save_map(store, job)
    if isinstance(job, SpoolSnapshot):
        return _spool(store, job)
    if isinstance(job, DropSnapshot):
        store.drop_snapshot(job.snapshot_id)
        return None
    if isinstance(job, StageChunk):
        return _stage(store, job)
    if isinstance(job, InstallSnapshot):
        return _install(store, job)
    if isinstance(job, CreateReplica):
        return _create_replica(store, job)
    if isinstance(job, SaveCatchUpIndexes):
        return _save_catch_up_indexes(store, job)
    if isinstance(job, RemoveReplica):
        store.remove_replica(job.shard, job.replica)
        return RemoveLog(job.shard)
    if isinstance(job, RaiseLevel):
        return _raise_level(store, job)
    return _hold_level(store, job)


def run_on_log(store: Store, job: LogJob) -> Answer:
    """Run the second half of an install or a removal, and return the answer to the whole job."""
    if isinstance(job, RemoveLog):
        return _remove_log(store, job.shard)
    return _reset_log(store, job.command, job.state)


def _save_map(store: Store, shard_map: ShardMap) -> Answer:
    store.save_shard_map(shard_map)
    return lambda now_us: ShardMapPersisted(now_us, shard_map)


def _spool(store: Store, command: SpoolSnapshot) -> Answer:
    try:
        index, term, chunks = store.spool_snapshot(command.shard, command.snapshot_id)
    except SnapshotFailed as failed:
        reason = str(failed)
        return lambda now_us: SnapshotNotSpooled(now_us, command.shard, command.snapshot_id, reason)
    return lambda now_us: SnapshotSpooled(now_us, command.shard, command.snapshot_id, index, term, chunks)


def _stage(store: Store, command: StageChunk) -> Answer | None:
    try:
        store.stage_chunk(command.shard, command.number, command.data)
    except SnapshotRefused:
        pass  # The staged chunks were discarded. The install that follows is rejected, and reports the reason.
    except SnapshotFailed as failed:
        reason = str(failed)
        return lambda now_us: SnapshotNotStaged(now_us, command.shard, command.receipt, reason)
    if not command.is_awaited:
        return None
    return lambda now_us: ChunkStaged(now_us, command.shard, command.receipt)


def _install(store: Store, command: InstallSnapshot) -> Answer | ResetLog:
    try:
        return ResetLog(command, install(store, command))
    except SnapshotFailed as failed:
        reason = str(failed)
        return lambda now_us: SnapshotRejected(now_us, command.shard, command.number, reason)


def _reset_log(store: Store, command: InstallSnapshot, state: MachineState) -> Answer:
    store.reset_log(command.shard, command.index, command.term)
    return lambda now_us: SnapshotInstalled(now_us, command.shard, command.number, state)


def _create_replica(store: Store, command: CreateReplica) -> Answer:
    store.create_replica(command.replica, command.state)
    return lambda now_us: ReplicaCreated(now_us, command.state.shard)


def _save_catch_up_indexes(store: Store, command: SaveCatchUpIndexes) -> Answer:
    store.save_catch_up_indexes(command.catch_up_indexes)
    return lambda now_us: CatchUpIndexesSaved(now_us, command.catch_up_indexes)


def _remove_log(store: Store, shard: ShardId) -> Answer:
    store.remove_log(shard)
    return lambda now_us: ReplicaRemoved(now_us, shard)


def _raise_level(store: Store, command: RaiseLevel) -> Answer:
    store.raise_level(command.level)
    return lambda now_us: LevelRaised(now_us, command.level)


def _hold_level(store: Store, command: HoldLevel) -> Answer:
    store.hold_level(command.level)
    return lambda now_us: LevelHeld(now_us, command)
