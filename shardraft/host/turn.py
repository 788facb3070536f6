"""What a turn asks of its driver. A driver carries these out and understands none of them."""

from __future__ import annotations

from typing import TypeAlias

import attrs

from shardraft.host.messages import LevelNotice, LinkMessage, PeerMessage
from shardraft.kv.machine import MachineImage, MachineState
from shardraft.learner.ready import LearnerLogEvent as LearnerLogEvent
from shardraft.raft.ready import LogWrite, RaftLogEvent
from shardraft.requests import ClientReply
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import HostAddress, ShardMap
from shardraft.types import HostId, Index, ReplicaId, ShardId, Term


@attrs.frozen(slots=True)
class LogBatch:
    """Everything all shards write to the log in one turn, with one sync.

    ``compactions``: delete the entries of that shard up to and including that index.
    """

    writes: tuple[LogWrite, ...] = ()
    compactions: tuple[tuple[ShardId, Index, Term], ...] = ()


@attrs.frozen(slots=True)
class StateBatch:
    """What one flush writes to the state environment: whole images only, all to be read from one moment on.

    Each image equals exactly the shard's state at its ``last_applied``: changed keys (None: deleted),
    sessions, revision, range. Answered with ``StateFlushed(number)``, in order.
    """

    number: int
    images: tuple[MachineImage, ...]


@attrs.frozen(slots=True)
class DiskUsage:
    """What a host's disk has left, and what takes the rest, in bytes.

    ``disk_bytes`` are free on its file system, and ``unused_bytes`` inside the file of the state, which can take new
    state. ``state_bytes`` is what the state holds, ``log_bytes`` what the files of the log take.
    """

    disk_bytes: int
    unused_bytes: int = 0
    state_bytes: int = 0
    log_bytes: int = 0


@attrs.frozen(slots=True)
class SpoolSnapshot:
    """Make a snapshot of the flushed state of ``shard`` under ``snapshot_id``, for programs that know feature ``level``.

    Answered with ``SnapshotSpooled``, or with ``SnapshotNotSpooled`` where there is no room for it.
    """

    shard: ShardId
    snapshot_id: int
    level: int = 0


@attrs.frozen(slots=True)
class DropSnapshot:
    """The snapshot ``snapshot_id`` is no longer sent; its file may go."""

    snapshot_id: int


@attrs.frozen(slots=True)
class StageChunk:
    """Keep chunk ``number`` of the snapshot of ``shard`` being received; 0 starts anew.

    ``receipt`` counts the snapshots that were begun here. One for which there is no room is answered with
    ``SnapshotNotStaged``; of one with a bad chunk the install is refused. A chunk that ``is_awaited`` is answered with
    ``ChunkStaged`` otherwise.
    """

    shard: ShardId
    number: int
    data: bytes
    receipt: int = 0
    is_awaited: bool = False


@attrs.frozen(slots=True)
class ForcedRecovery:
    """A shard goes on under another configuration: from ``image``, or from the staged chunks if ``staged_index``.

    ``created`` is the number of a replica that has to be made for it first. The shard gets ``key_range`` and at
    least ``epoch``. The chunks are a snapshot of ``staged_shard``, which may be an ancestor from before a split.
    """

    image: MachineImage
    membership: bytes
    last_replica: ReplicaId
    created: ReplicaId
    staged_index: Index
    staged_term: Term
    staged_shard: ShardId
    key_range: KeyRange
    epoch: int


@attrs.frozen(slots=True)
class SplitStates:
    """Both halves of a shard right after the entry that split it."""

    parent: MachineState
    child: MachineState


@attrs.frozen(slots=True)
class InstallSnapshot:
    """Replace the state of ``shard`` by the staged chunks, then reset its log to (``index``, ``term``).

    State first, then the log, hard state kept (docs/protocol.md, "Snapshot transfers"); answered with
    ``SnapshotInstalled(shard, number)``. The store refuses (StorageError) chunks that do not make up the state at
    ``index``. With a ``recovery``, that begins at ``index``. With a ``split`` there are no chunks: ``shard`` is its child.
    ``host.ports.install`` does the first half.
    """

    shard: ShardId
    number: int
    index: Index
    term: Term
    recovery: ForcedRecovery | None = None
    split: SplitStates | None = None


SnapshotCommand: TypeAlias = SpoolSnapshot | DropSnapshot | StageChunk | InstallSnapshot


@attrs.frozen(slots=True)
class CreateReplica:
    """Make a new replica of a shard, with that ``state``; answered with ``ReplicaCreated``."""

    replica: ReplicaId
    state: MachineState


@attrs.frozen(slots=True)
class RemoveReplica:
    """Remove this host's replica of ``shard``: tombstone and state first, then the log.

    The log goes on its own thread, after every batch submitted before. Answered with ``ReplicaRemoved``.
    """

    shard: ShardId
    replica: ReplicaId


ReplicaCommand: TypeAlias = CreateReplica | RemoveReplica


@attrs.frozen(slots=True)
class FenceHosts:
    """Record on disk that these hosts are refused, and close their connections; answered with ``HostsFenced``."""

    hosts: tuple[HostId, ...]
    connection: int
    request_id: int


@attrs.frozen(slots=True)
class RaiseLevel:
    """Raise the data directory to a feature level (``Store.raise_level``); answered with ``LevelRaised``."""

    level: int


@attrs.frozen(slots=True)
class HoldLevel:
    """Keep the level at which an operator holds this host (``Store.hold_level``); answered with ``LevelHeld``."""

    level: int
    connection: int
    request_id: int


LevelCommand: TypeAlias = RaiseLevel | HoldLevel


@attrs.frozen(slots=True)
class LevelTurn:
    """What a turn brings for the feature level (``host.control.levels``).

    ``notice`` is said on all links to voter hosts and children before anything else of the turn. Those whose program
    does not know the level in use are cut off instead, and those whose program knows no levels are told nothing.
    """

    notice: LevelNotice | None
    commands: tuple[LevelCommand, ...]


@attrs.frozen(slots=True)
class LevelChanged:
    """The data directory is raised to a higher feature level, or a higher one is in use."""

    raised: int
    in_use: int


@attrs.frozen(slots=True)
class SnapshotLogEvent:
    """A copy began, finished or failed; ``what`` is a few words."""

    shard: ShardId
    host: HostId
    what: str


@attrs.frozen(slots=True)
class SnapshotImpossible:
    """This host could not make a copy of ``shard``, or take one in, for the ``attempt``-th time in a row."""

    shard: ShardId
    attempt: int
    reason: str


@attrs.frozen(slots=True)
class ReplicaStopped:
    """This host's replica of ``shard`` applied other entries up to ``index`` than ``host``, and does nothing more.

    One of the two holds what was never agreed on: a broken disk or memory, or a bug. An operator replaces it.
    """

    shard: ShardId
    index: Index
    host: HostId


@attrs.frozen(slots=True)
class ReplicaJoined:
    """A leader named a replica of ``shard`` on this host that was not here; it is by now, and empty."""

    shard: ShardId
    replica: ReplicaId


@attrs.frozen(slots=True)
class ReplicaLeft:
    """This host's replica of ``shard`` has no part in its group any more, and is being removed."""

    shard: ShardId
    replica: ReplicaId


@attrs.frozen(slots=True)
class ShardSplit:
    """This host's replica of ``shard`` applied the entry at ``index``, which gives part of its keys to ``child``."""

    shard: ShardId
    child: ShardId
    epoch: int
    index: Index


@attrs.frozen(slots=True)
class DiskSpaceLogEvent:
    """This host has little room for more, for that ``reason``, or has enough again."""

    is_low: bool
    free_bytes: int
    reason: str


@attrs.frozen(slots=True)
class ShardForceRecovered:
    """An operator force-recovered ``shard``, which continues at ``index``. Acknowledged writes may be lost."""

    shard: ShardId
    index: int


@attrs.frozen(slots=True)
class OutdatedBackup:
    """A client of an older version fetched a snapshot of a shard that takes part in transactions."""

    shard: ShardId
    advice: str = "this backup may contain partial transactions: upgrade the program that makes backups"


@attrs.frozen(slots=True)
class TransactionOutcomeLost:
    """After a recovery, a transaction that ``shard`` coordinated may be applied in only some of ``participants``."""

    shard: ShardId
    number: int
    participants: tuple[ShardId, ...]


HostLogEvent: TypeAlias = (
    RaftLogEvent
    | LearnerLogEvent
    | SnapshotLogEvent
    | SnapshotImpossible
    | ShardForceRecovered
    | OutdatedBackup
    | ReplicaStopped
    | ReplicaJoined
    | ReplicaLeft
    | ShardSplit
    | LevelChanged
    | DiskSpaceLogEvent
    | TransactionOutcomeLost
)


@attrs.frozen(slots=True)
class Turn:
    """One turn of a host. All but the log batch's consequences may be carried out at once, ``levels`` first.

    ``messages`` go to voter hosts, one frame each; ``link_messages`` to children and the parent by
    connection; ``replies`` to clients by connection. ``log_batch`` is None when nothing is written;
    otherwise its commit is answered with ``Host.finish_turn(number)``, in order. ``shard_map`` is a map
    to keep (``Store.save_shard_map``), answered with ``ShardMapPersisted``. ``addresses`` are the voter hosts to be
    connected to from now on, all of them, or None while these stay as they are. ``closes`` names connections to close.
    ``dials`` are endpoints at which a learner tries once to connect, answered with ``ParentConnected`` or
    ``ParentUnreachable``.
    """

    number: int
    messages: tuple[tuple[HostId, tuple[PeerMessage, ...]], ...] = ()
    link_messages: tuple[tuple[int, tuple[LinkMessage, ...]], ...] = ()
    replies: tuple[tuple[int, tuple[ClientReply, ...]], ...] = ()
    log_batch: LogBatch | None = None
    state_batch: StateBatch | None = None
    snapshots: tuple[SnapshotCommand, ...] = ()
    replicas: tuple[ReplicaCommand, ...] = ()
    shard_map: ShardMap | None = None
    addresses: tuple[HostAddress, ...] | None = None
    closes: tuple[int, ...] = ()
    log_events: tuple[HostLogEvent, ...] = ()
    levels: LevelTurn | None = None
    dials: tuple[str, ...] = ()
    fences: tuple[FenceHosts, ...] = ()


@attrs.frozen(slots=True)
class Outcome:
    """What may leave once a turn's log batch is durable."""

    messages: tuple[tuple[HostId, tuple[PeerMessage, ...]], ...] = ()
