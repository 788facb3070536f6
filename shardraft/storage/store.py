"""The ``Store`` port on segments and LMDB, and the door to it, ``open_store``. ``identity`` makes data directories."""

from __future__ import annotations

import os
import secrets
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs
import lmdb

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed, StorageError
from shardraft.host.ports import Convert, Recovered, RecoveredShard, Tombstone
from shardraft.host.turn import DiskUsage, LogBatch, StateBatch
from shardraft.kv.commands import FIRST_EXPIRY, Expiry
from shardraft.kv.machine import MachineState
from shardraft.kv.scan import Scan
from shardraft.platform.files import sync
from shardraft.raft.ready import HardState, LogSummary
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.storage.directory import DataDirectory, DirectoryLock, rename_file
from shardraft.storage.identity import begin_incarnation, check_directory, condemn
from shardraft.storage.inspection import REPLACE_HOST, drop_cached, dry_run, inspect_data_file
from shardraft.storage.log.log import SegmentedLog, StoredLog
from shardraft.storage.log.migration import take_over
from shardraft.storage.snapshots.files import in_mib
from shardraft.storage.snapshots.incoming import IncomingSnapshots
from shardraft.storage.snapshots.outgoing import OutgoingSnapshots
from shardraft.storage.state.writing import StateEnvironment
from shardraft.types import NO_REPLICA, HostId, Identity, Index, ReplicaId, ShardId, Term

MAP_OF_STATE: Final = 2
"""Addresses are reserved for so many times ``state_bytes_max``. The file grows only as it is filled, but what is free
inside may lie in pieces that are too small, and what was taken before the state was full is yet to be written."""
MAP_BYTES_MIN: Final = 1 << 30
"""The same for a small state: what waits in memory is no smaller."""
SMALL_DISK_BYTES: Final = 1 << 30
"""Of a smaller disk, copies and merges leave a quarter free at most: the whole reserve might leave them nothing."""
MERGE_FREE_BYTES_MIN: Final = 32 << 20
"""A merge that is to make room stops so far above the reserve for deletes: it takes room before it gives any."""


def open_store(
    directory: Path,
    *,
    cluster_id: bytes | None,
    host: HostId | None,
    map_bytes: int | None = None,
    boot_nonce: int | None = None,
    limits: Limits | None = None,
) -> DiskStore:
    """Open the data directory of a host that ran or was created before, and begin its next incarnation.

    ``cluster_id`` and ``host`` are what the caller expects, None to take what the directory says. ``boot_nonce`` is
    drawn when not given, and ``map_bytes`` follows from ``state_bytes_max``. Raises ``StorageError`` for a directory
    that is blank, foreign, damaged, of a newer format or in use, with what to do about it.
    """
    limits = limits or Limits()
    if map_bytes is None:
        map_bytes = max(MAP_OF_STATE * limits.state_bytes_max, MAP_BYTES_MIN)
    places = DataDirectory(directory)
    # Twice, so that a directory which belongs to nobody is left as it is, without a lock file.
    check_directory(places, cluster_id, host)
    lock = DirectoryLock(places)
    try:
        drop_cached(places.path, places.log, places.state)
        current = check_directory(places, cluster_id, host)
        _clear_snapshots(places)
        take_over(places, current)
        state_is_long = inspect_data_file(places.state)
        if not state_is_long:
            dry_run(places.state)
        nonce = boot_nonce if boot_nonce is not None else 1 + secrets.randbits(63)
        return _open(places, lock, current, map_bytes, nonce, limits)
    except (OSError, lmdb.Error) as error:
        lock.release()
        raise StorageError(f"{directory} cannot be used ({error}): check the disk and its owner") from error
    except BaseException:
        lock.release()
        raise


def shrink_state(directory: Path, limits: Limits) -> tuple[int, int]:
    """Write the state of a host that does not run anew, without its free pages; its bytes before and after.

    This is no start: the identity stays, so an old copy gains nothing by it. Raises ``StorageError``.
    """
    places = DataDirectory(directory)
    check_directory(places, None, None)
    lock = DirectoryLock(places)
    old, new = places.state / "data.mdb", places.snapshots / "data.mdb"
    try:
        drop_cached(places.state)
        _clear_snapshots(places)
        if not inspect_data_file(places.state):
            dry_run(places.state)
        before = old.stat()
        _copy_compactly(places, limits)
        with new.open("rb") as file:
            os.fchmod(file.fileno(), before.st_mode)
            os.fchown(file.fileno(), before.st_uid, before.st_gid)
            sync(file.fileno())
        rename_file(new, old)
        return before.st_size, old.stat().st_size
    except (OSError, lmdb.Error) as error:
        raise StorageError(f"{old} cannot be rewritten ({error}): check the disk") from error
    finally:
        shutil.rmtree(places.snapshots, ignore_errors=True)
        lock.release()


def _copy_compactly(places: DataDirectory, limits: Limits) -> None:
    state = StateEnvironment(places.state, max(MAP_OF_STATE * limits.state_bytes_max, MAP_BYTES_MIN))
    try:
        state.check_format()
        needed_bytes = state.used_bytes() - state.unused_bytes()
        if needed_bytes > places.free_bytes():
            raise StorageError(
                f"the state holds {in_mib(needed_bytes)} and the disk has {in_mib(places.free_bytes())} for its copy: "
                "free some disk space, or replace this host by a new one"
            )
        state.lmdb.copy(str(places.snapshots), compact=True)
    finally:
        state.close()


def _clear_snapshots(places: DataDirectory) -> None:
    """Delete what a crash left of copies: they are of a process's life only, and whoever was sent one asks again.

    It comes before anything is written, since they may be what fills the disk. Where no directory can be made for new
    ones, the host runs without copies, and says why each time that one is wanted.
    """
    shutil.rmtree(places.snapshots, ignore_errors=True)
    with suppress(OSError):
        places.snapshots.mkdir(mode=0o700, exist_ok=True)


def _open(
    places: DataDirectory,
    lock: DirectoryLock,
    current: Identity,
    map_bytes: int,
    boot_nonce: int,
    limits: Limits,
) -> DiskStore:
    log = SegmentedLog(places.log)
    state = StateEnvironment(places.state, map_bytes)
    try:
        log.check_format()
        state.check_format()
        log.inspect()
        identity = begin_incarnation(places, current, (log, state), boot_nonce)
        places.creating.unlink(missing_ok=True)
        return DiskStore(places, lock, identity, log, state, limits)
    except BaseException:
        log.close()
        state.close()
        raise


def _mostly_deletes(batch: StateBatch) -> bool:
    records = [record for image in batch.images for record in image.changes.values()]
    return 2 * records.count(None) > len(records)


class DiskStore:
    """``shardraft.host.ports.Store`` on files and LMDB; made by ``open_store``.

    ``identity`` is that of this start, ``directory`` the data directory. Which thread may call what is said in
    the package.
    """

    def __init__(
        self,
        places: DataDirectory,
        lock: DirectoryLock,
        identity: Identity,
        log: SegmentedLog,
        state: StateEnvironment,
        limits: Limits,
    ) -> None:
        self.identity = identity
        self.directory = places.path
        self._places = places
        self._lock = lock
        self._log = log
        self._state = state
        chunk_bytes, frame_bytes_max = limits.snapshot_chunk_bytes, limits.frame_bytes_max
        self._outgoing = OutgoingSnapshots(
            places.snapshots, state, self.space_for_snapshots, chunk_bytes, frame_bytes_max
        )
        self._limits = limits
        self._disk_free_bytes_min = limits.disk_free_bytes_min
        if (disk_bytes := shutil.disk_usage(places.path).total) < SMALL_DISK_BYTES:
            self._disk_free_bytes_min = min(limits.disk_free_bytes_min, disk_bytes // 4)
        self._incoming = IncomingSnapshots(
            places.snapshots, state, self.space_for_snapshots, self.space_for_state, chunk_bytes, frame_bytes_max
        )
        # The hot paths, without a call in between.
        self.get = state.get
        self.get_many = state.get_many
        self.read_entries = log.read_entries
        self.begin_commit = log.begin_commit
        self.end_commit = log.end_commit
        self.fail_commit = log.fail_commit
        self.prepare_log = log.prepare
        self.has_unneeded_log = log.has_unneeded

    def recover(self) -> Recovered:
        """Read and verify everything, and reset the logs that a copy's install left behind. Before any commit."""
        try:
            shard_map, states, replicas = self._state.recover()
            logs = self._log.recover()
        except lmdb.Error as error:
            raise StorageError(f"{self._places.path} cannot be read ({error}): check the disk") from error
        tombstones = tuple(
            Tombstone(shard, kept.replica) for shard, kept in sorted(replicas.items()) if kept.is_removed
        )
        for tombstone in tombstones:
            if logs.pop(tombstone.shard, None) is not None:
                self._log.remove(tombstone.shard)  # The process ended between the halves of a removal.
        check_known(logs, states)
        shards = tuple(
            recover_shard(
                self._log,
                logs.get(shard, StoredLog(HardState(), LogSummary())),
                states[shard],
                replicas[shard].replica if shard in replicas else NO_REPLICA,
            )
            for shard in sorted(states)
        )
        return Recovered(self.identity, shard_map, shards, tombstones, self.level, self._state.level_hold())

    @property
    def level(self) -> int:
        """The feature level to which the data directory is raised."""
        return self._state.level

    def raise_level(self, level: int) -> None:
        self._state.raise_level(level)

    def hold_level(self, level: int) -> None:
        self._state.hold_level(level)

    def save_shard_map(self, shard_map: ShardMap) -> None:
        """Keep the map and create, empty, the shards in it that belong on this host (a learner holds all)."""
        if shard_map.cluster_id != self.identity.cluster_id:
            raise StorageError(
                f"{self._places.path} belongs to cluster {self.identity.cluster_id.hex()}, the shard map to "
                f"{shard_map.cluster_id.hex()}: give this host the endpoints of its own cluster"
            )
        self._state.save_shard_map(shard_map, self.identity.host)

    def create_replica(self, replica: ReplicaId, state: MachineState) -> None:
        self._state.create_replica(replica, state)

    def remove_replica(self, shard: ShardId, replica: ReplicaId) -> None:
        self._incoming.forget(shard)
        self._state.remove_replica(shard, replica)

    def remove_log(self, shard: ShardId) -> None:
        self._log.remove(shard)

    def commit_log(self, batches: list[LogBatch]) -> None:
        self._log.commit(batches)

    def commit_state(self, batch: StateBatch) -> None:
        self._state.commit(batch)
        if self._is_low_on_space() and _mostly_deletes(batch):
            # A deletion in a run frees nothing, and no host comes to rest while an operator deletes.
            reserve_bytes = self._limits.delete_free_bytes_min + MERGE_FREE_BYTES_MIN
            while self._places.free_bytes() >= reserve_bytes and self._state.merge_when_idle():
                pass

    def _is_low_on_space(self) -> bool:
        limits, state_bytes = self._limits, self._state.used_bytes() - self._state.unused_bytes()
        left_bytes = min(self._places.free_bytes() - limits.disk_free_bytes_min, limits.state_bytes_max - state_bytes)
        return left_bytes < limits.disk_regained_bytes

    def sweep(self) -> bool:
        """Delete some of what belongs to nobody; whether there may be more. It belongs to the state's thread."""
        return self._state.sweep()

    def merge_when_idle(self) -> bool:
        """Delete some of what belongs to nobody, or merge a piece of what was flushed; whether there is more to do.

        It belongs to the state's thread. Merging is never worth the last of a disk: what is merged takes room until the
        merge has ended, at worst in pages that are half full.
        """
        if self._state.sweep():
            return True
        if self.free_bytes() < self._disk_free_bytes_min + 2 * self._state.runs_bytes():
            return False
        return self._state.merge_when_idle() or self._state.scrub()

    def scan(self, shard: ShardId, start: bytes, end: bytes, within: KeyRange | None = None) -> Scan:
        return self._state.scan(shard, start, end, within)

    def due(self, shard: ShardId, until_ms: int, rows_max: int, after: Expiry = FIRST_EXPIRY) -> list[Expiry]:
        return self._state.due(shard, until_ms, rows_max, after)

    def pin_snapshots(self, shards: dict[int, ShardId]) -> None:
        self._outgoing.pin(list(shards))

    def spool_snapshot(self, shard: ShardId, snapshot_id: int, level: int = 0) -> tuple[Index, Term, int]:
        return self._outgoing.spool(shard, snapshot_id, level)

    def read_chunk(self, snapshot_id: int, number: int) -> bytes:
        return self._outgoing.read(snapshot_id, number)

    def drop_snapshot(self, snapshot_id: int) -> None:
        self._outgoing.drop(snapshot_id)

    def stage_chunk(self, shard: ShardId, number: int, data: bytes) -> None:
        self._incoming.stage(shard, number, data)

    def install_snapshot(
        self, shard: ShardId, index: Index, term: Term, convert: Convert | None = None
    ) -> MachineState:
        return self._incoming.install(shard, index, term, convert or (lambda state: state))

    def split_shard(self, parent: MachineState, child: MachineState) -> None:
        self._state.split_shard(parent, child)

    def reset_log(self, shard: ShardId, index: Index, term: Term) -> None:
        self._log.reset(shard, index, term)

    def condemn(self, reason: str) -> None:
        """Let no process ever start from this directory again: others know a later start of this host."""
        condemn(self._places, reason)

    def free_bytes(self) -> int:
        """How much more can be written before the disk or the map is full, at least; a few microseconds."""
        return min(self._places.free_bytes(), self._state.free_bytes())

    def space_for_snapshots(self) -> int:
        """How much the files of copies may still take: the log and the state need what is kept in reserve.

        Raises ``SnapshotFailed`` when the disk does not say.
        """
        return max(0, self._disk_bytes() - self._disk_free_bytes_min)

    def _disk_bytes(self) -> int:
        try:
            return self._places.free_bytes()
        except OSError as error:
            raise SnapshotFailed(f"{self.directory} does not say how much is free ({error}): check the disk") from error

    def space_for_state(self) -> int:
        """How much of a copy the state may still take, also where nothing lies any more inside its file.

        That room may be in pieces which are too small for large values. So half of the reserve is never counted on.
        Raises ``SnapshotFailed`` like ``space_for_snapshots``.
        """
        free_bytes = self._disk_bytes()
        if free_bytes < self._disk_free_bytes_min // 2:
            return 0
        above_reserve = min(free_bytes, self._state.free_bytes()) - self._disk_free_bytes_min
        return max(0, above_reserve + self._state.unused_bytes())

    def disk_usage(self) -> DiskUsage:
        """What there is room for, and what takes the rest; some microseconds."""
        unused_bytes = self._state.unused_bytes()
        state_bytes = self._state.used_bytes() - unused_bytes
        return DiskUsage(self._places.free_bytes(), unused_bytes, state_bytes, self._log.held_bytes)

    def close(self) -> None:
        """Give the directory back. No other thread uses the store any more."""
        self._outgoing.close()
        self._incoming.close()
        self._log.close()
        self._state.close()
        self._lock.release()


def recover_shard(log: SegmentedLog, stored: StoredLog, state: MachineState, replica: ReplicaId) -> RecoveredShard:
    """Brings log and state together at start: nothing is atomic across the two.

    The state may be ahead of the log in one way only: a copy was installed (state first) and the process ended
    before the log was reset. Then the log ends below ``last_applied``, or has another term there, and is reset there
    (docs/protocol.md, "Snapshot transfers"). Everything else that does not fit means that one of the two is not the one
    that was written last.

    One shard with its log reset where it must be, durably. Raises ``StorageError``.
    """
    summary, hard_state = stored.summary, stored.hard_state
    index, term = state.last_applied, state.last_applied_term
    if index < summary.first_index - 1:
        raise StorageError(
            f"shard {state.shard}: the log begins at {summary.first_index} and the state ends at {index}, entries "
            f"between them are lost (an older copy of the state?): {REPLACE_HOST}"
        )
    if term_at(summary, index) != term:
        hard_state = log.reset(state.shard, index, term)
        summary = LogSummary(index + 1, term)
    if hard_state.commit_index < index:
        # It is written along with other writes only; what was applied was committed.
        hard_state = attrs.evolve(hard_state, commit_index=index)
    if hard_state.commit_index > last_index(summary):
        raise StorageError(
            f"shard {state.shard}: the log ends at {last_index(summary)} and {hard_state.commit_index} was committed, "
            f"entries are lost (an older copy of the log?): {REPLACE_HOST}"
        )
    return RecoveredShard(state.shard, hard_state, summary, state, replica)


def last_index(summary: LogSummary) -> Index:
    return summary.first_index + len(summary.terms) - 1


def term_at(summary: LogSummary, index: Index) -> Term | None:
    """The term of the entry at ``index``, or of the one just before the first; None beyond the log."""
    offset = index - summary.first_index
    if offset == -1:
        return summary.previous_term
    return summary.terms[offset] if 0 <= offset < len(summary.terms) else None


def check_known(logs: dict[int, StoredLog], states: dict[int, MachineState]) -> None:
    """Raises ``StorageError`` for a log whose shard has no state: states are made first."""
    unknown = sorted(logs.keys() - states.keys())
    if unknown:
        raise StorageError(
            f"the log knows shard {unknown[0]} and the state does not (an older copy of the state?): {REPLACE_HOST}"
        )
