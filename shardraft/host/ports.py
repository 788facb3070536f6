"""The ports: what a host's driver must offer. Each has one contract suite that every implementation passes.

A host reads through ``Store`` synchronously, inline; everything it writes leaves as values of a
``Turn``, which the driver gives to the same store, in the real world on its writer threads.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol, TypeAlias

import attrs

from shardraft.errors import SnapshotRefused
from shardraft.host.turn import ForcedRecovery, InstallSnapshot, LogBatch, StateBatch
from shardraft.kv.commands import FIRST_EXPIRY, BatchCodec, Expiry, Stored
from shardraft.kv.machine import MachineImage, MachineState
from shardraft.kv.scan import Scan
from shardraft.kv.splits import SplitState, encode_split_state
from shardraft.raft.membership import encode_membership
from shardraft.raft.ready import HardState, LogReader, LogSummary
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.shards.splits import FIRST_EPOCH
from shardraft.types import LEVEL_NOT_HELD, NO_REPLICA, HostId, Identity, Index, ReplicaId, ShardId, Term

Convert: TypeAlias = Callable[[MachineState], MachineState]


@attrs.frozen(slots=True)
class RecoveredShard:
    """One shard as the store holds it at start, already reconciled.

    Reconciled: a log that ends below the state's ``last_applied``, or differs from it in term there, was
    reset there (docs/protocol.md, "Snapshot transfers"). ``replica`` is the number under which this host holds it;
    ``NO_REPLICA`` on a learner, and where an earlier program made it: then it is the one that the map says.
    """

    shard: ShardId
    hard_state: HardState
    log: LogSummary
    state: MachineState
    replica: ReplicaId = NO_REPLICA


@attrs.frozen(slots=True)
class Tombstone:
    """This host's replica of ``shard`` was removed, and with it every one of a number up to ``replica``."""

    shard: ShardId
    replica: ReplicaId


@attrs.frozen(slots=True)
class Recovered:
    """Everything a host starts from. ``shard_map`` is None on a learner that never heard one.

    ``level`` is the feature level to which the data directory is raised, ``level_hold`` the one above which an operator
    does not want it raised.
    """

    identity: Identity
    shard_map: ShardMap | None
    shards: tuple[RecoveredShard, ...]
    tombstones: tuple[Tombstone, ...] = ()
    level: int = 0
    level_hold: int = LEVEL_NOT_HELD


class Store(LogReader, Protocol):
    """Log and applied state of all shards of one host. Durable when a commit returns.

    Each method that writes runs on one thread of its own environment (log, state) and raises
    ``StorageError`` when it cannot keep its promise; the process then ends.
    """

    def recover(self) -> Recovered:
        """Read and verify everything at start; raises ``StorageError`` with what to do about it.

        What it finds is on the disk, whatever the kernel remembers: whoever opens the store makes sure of that.
        Comes before everything else but ``save_shard_map``.
        """
        ...

    @property
    def level(self) -> int:
        """The feature level to which the data directory is raised; it never falls.

        What a level brings to state, log or copies is written only where this is at least that level: no program
        that does not understand it starts from such a directory.
        """
        ...

    def raise_level(self, level: int) -> None:
        """Let no program start from this data directory again that knows only lower levels than ``level``.

        Durable when it returns. A level that it is raised to already changes nothing.
        """
        ...

    def hold_level(self, level: int) -> None:
        """Keep, durably, what ``Recovered.level_hold`` says from the next start on."""
        ...

    def save_shard_map(self, shard_map: ShardMap) -> None:
        """Keep the map (bootstrap, or a learner that heard a later one) and create the empty shards in it.

        Those are the ones of ``shards_kept_on``, under the map's replica number, but none that was removed.
        """
        ...

    def create_replica(self, replica: ReplicaId, state: MachineState) -> None:
        """Keep ``state`` as that of a new replica of its shard, with an empty log. The host must hold none of it."""
        ...

    def remove_replica(self, shard: ShardId, replica: ReplicaId) -> None:
        """Put a tombstone in place of the replica and its state, in one synced transaction of the state environment.

        The first half of a removal; the driver then has ``remove_log`` run on the log's own thread, after every
        batch submitted before. A crash between the two is repaired by ``recover``.
        """
        ...

    def remove_log(self, shard: ShardId) -> None:
        """Forget log and hard state of ``shard``: the second half of a removal."""
        ...

    def commit_log(self, batches: list[LogBatch]) -> None:
        """Write several turns' batches, in order, with one sync: all of it is there after a crash, or none."""
        ...

    def commit_state(self, batch: StateBatch) -> None:
        """Write one flush: synced, and to be read from one moment on, all of it."""
        ...

    def get(self, shard: ShardId, key: bytes) -> Stored | None:
        """The flushed value of a routing key."""
        ...

    def get_many(self, shard: ShardId, keys: Sequence[bytes], bytes_max: int) -> list[Stored | None]:
        """The flushed values of the first of ``keys``, up to the one that passes ``bytes_max`` bytes in all.

        They are all from one moment.
        """
        ...

    def scan(self, shard: ShardId, start: bytes, end: bytes, within: KeyRange | None = None) -> Scan:
        """Flushed keys in [``start``, ``end``) in ascending order; an empty ``end`` means no end.

        They are from one moment, each is read when it is its turn, and its record is not checked yet. What the store
        has to pass over is told as well, so that the caller can stop when it has cost enough: deleted keys, without a
        record, and the older records of a key behind its newest. With ``within``, only those user keys of each slot.
        """
        ...

    def due(self, shard: ShardId, until_ms: int, rows_max: int, after: Expiry = FIRST_EXPIRY) -> list[Expiry]:
        """The flushed rows behind ``after`` of keys that were to end by ``until_ms`` of the log's time, in order.

        They are there from feature level 1 on, and in copies for it. One counts only while the key's record names it.
        After a split they may include rows of keys outside the shard's range, which the caller must skip.
        """
        ...

    def pin_snapshots(self, shards: dict[int, ShardId]) -> None:
        """Make a later ``spool_snapshot`` of these copy ids read the state that is flushed now. Writes nothing.

        Disk space is not reused until each of them has been spooled or dropped.
        """
        ...

    def spool_snapshot(self, shard: ShardId, snapshot_id: int, level: int = 0) -> tuple[Index, Term, int]:
        """Make a snapshot of the flushed state in one read transaction; its index, term and number of chunks.

        Programs that know the feature ``level`` understand it, whatever this store is raised to. Raises ``SnapshotFailed``
        where it has no room, or its file cannot be written; nothing is left of it then.
        """
        ...

    def read_chunk(self, snapshot_id: int, number: int) -> bytes:
        """One chunk of a spooled snapshot. Raises ``SnapshotFailed`` when its file cannot be read as it was written."""
        ...

    def drop_snapshot(self, snapshot_id: int) -> None: ...

    def stage_chunk(self, shard: ShardId, number: int, data: bytes) -> None:
        """Keep one received chunk; number 0 starts anew, any other follows the last. The old state can still be read.

        Raises ``SnapshotRefused`` for a chunk that is damaged or does not follow, and ``SnapshotFailed`` where there is
        no room for what follows, or the file cannot be written: what was staged is gone then.
        """
        ...

    def install_snapshot(
        self, shard: ShardId, index: Index, term: Term, convert: Convert | None = None
    ) -> MachineState:
        """Replace the shard's state by the staged copy: durably when it returns, and all of it from one moment on.

        The first half of an install; the driver then has ``reset_log`` run on the log's own thread, after
        every batch submitted before. A crash between the two is repaired by ``recover``. Raises
        ``SnapshotRefused`` when the staged chunks are not the whole state at (``index``, ``term``), and ``SnapshotFailed``
        when they cannot be read: they are gone then, and nothing else changed.

        With ``convert``, its result is stored in place of the snapshot's state. From feature level 1 on that may have
        a narrower range, and may replace the state of another shard instead.
        """
        ...

    def split_shard(self, parent: MachineState, child: MachineState) -> None:
        """Store both states in one synced transaction. The parent's keys in the child's range become the child's.

        The parent is flushed up to the entry before the split, and the child is empty. No key is moved. This is the
        first half of an install, like ``install_snapshot``.
        """
        ...

    def reset_log(self, shard: ShardId, index: Index, term: Term) -> None:
        """Make the log of ``shard`` empty with its next entry at ``index`` + 1: the second half of an install.

        The entry before that has ``term``. The hard state is kept, but ``commit_index`` is at least ``index`` then.
        """
        ...

    def close(self) -> None: ...


def empty_state(shard_map: ShardMap, shard: ShardId) -> MachineState:
    """The state of a shard of the map before anything is applied, without a configuration.

    It has the range that the shard began with: a replica that replays the log must get the original outcomes.
    """
    ancestors = shard_map.ancestors_of(shard)
    splits = encode_split_state(SplitState(ancestors[0])) if ancestors else b""
    return MachineState(shard, shard_map.first_range(shard), FIRST_EPOCH, splits=splits)


def first_state(shard_map: ShardMap, shard: Shard) -> MachineState:
    """The same with the map's configuration."""
    return with_membership(empty_state(shard_map, shard.shard), shard)


def shards_kept_on(shard_map: ShardMap, host: HostId) -> tuple[Shard, ...]:
    """The shards that keeping the map creates: on a learner all, on a voter host the founding ones it is a member of.

    An empty voter of a shard that came from a split must not know its configuration: it could be elected.
    """
    if all(place.host != host for place in shard_map.hosts):
        return shard_map.shards
    children = {split.child for split in shard_map.splits}
    return tuple([shard for shard in shard_map.shards_on(host) if shard.shard not in children])


def with_membership(state: MachineState, shard: Shard) -> MachineState:
    """``state`` with the configuration that the shard began with, if it knows none (an earlier program wrote it)."""
    if state.membership:
        return state
    members = shard.membership.members
    return attrs.evolve(
        state,
        membership=encode_membership(shard.membership),
        last_replica=max(state.last_replica, members[-1].replica),
    )


def install(store: Store, command: InstallSnapshot) -> MachineState:
    """The first half of an install, on the thread of the state. Raises like ``Store.install_snapshot``."""
    life, split = command.recovery, command.split
    if split is not None:
        store.split_shard(split.parent, split.child)
        return split.child
    if life is None:
        return store.install_snapshot(command.shard, command.index, command.term)
    image, convert = life.image, partial(_recovered_state, command, life)
    if life.created:
        store.create_replica(life.created, image.state)
    if life.staged_index:
        return store.install_snapshot(life.staged_shard, life.staged_index, life.staged_term, convert)
    state, holds = convert(image.state), life.key_range.holds
    changes = {key: record for key, record in image.changes.items() if holds(key)}
    expiries = {row: is_new for row, is_new in image.expiries.items() if holds(row[1])}
    renewals = {key: renewal for key, renewal in image.renewals.items() if holds(key)}
    store.commit_state(StateBatch(0, (MachineImage(state, changes, expiries, renewals),)))
    return state


def _recovered_state(command: InstallSnapshot, life: ForcedRecovery, source: MachineState) -> MachineState:
    """Raises ``SnapshotRefused`` if ``source`` lacks a part of the range."""
    if source.key_range.overlap(life.key_range) != life.key_range:
        raise SnapshotRefused(f"shard {source.shard} was split meanwhile: run the recovery again")
    if source.shard != command.shard:
        splits = encode_split_state(SplitState(source.shard, source.revision))
        source = attrs.evolve(source, shard=command.shard, splits=splits, founding_id=b"", transactions=b"")
    fitted = attrs.evolve(source, key_range=life.key_range, epoch=max(source.epoch, life.epoch))
    return begin_recovery_epoch(fitted, command.index, command.term, life.membership, life.last_replica)


def begin_recovery_epoch(
    former: MachineState, start: Index, term: Term, membership: bytes, last_replica: ReplicaId
) -> MachineState:
    """The first state of a new life (docs/protocol.md, "Lineage"); the log is to be reset there."""
    return attrs.evolve(
        former,
        last_applied=start,
        last_applied_term=term,
        revision=start,
        membership=membership,
        last_replica=last_replica,
        lineage=start.to_bytes(8, "big"),
    )


class Codec(BatchCodec, Protocol):
    """What the pure host must have encoded or decoded; Cap'n Proto in the real world, plain in the simulated."""
