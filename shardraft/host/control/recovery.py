"""Force-recovers a shard that has lost its majority, on the host that was chosen for it.

See docs/protocol/recovery.md, "Lineage".

The local replica is withdrawn from service and applies its whole log, committed or not. Its state is then written in
one flush, with the new index, revision and configuration. The rest works like a snapshot install: the log is reset
after the state is durable, and startup repairs a crash between the two steps. The host's other shards continue to run.

The recovered shard gets the range that it has in this host's map, regardless of the splits that its data has been
through.
"""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.errors import Conflict, InvalidArgument, Overloaded, ShardraftError
from shardraft.host.context import HostContext
from shardraft.host.events import ChunkStaged, SnapshotInstalled, SnapshotNotStaged, SnapshotRejected
from shardraft.host.ports import RecoveredShard
from shardraft.host.replica import Replica
from shardraft.host.splits.guards import unapplied_divisions
from shardraft.host.turn import ForcedRecovery, InstallSnapshot, ShardForceRecovered, StageChunk
from shardraft.host.voter import Voter
from shardraft.kv.splits import decode_split_step
from shardraft.kv.state_machine import MachineImage
from shardraft.raft.entry import Entry
from shardraft.raft.membership import encode_membership
from shardraft.raft.ready import HardState, LogSummary
from shardraft.requests import ErrorReply
from shardraft.requests.recovery import (
    ForceRecoverRequest,
    InventoryRequest,
    RecoveryReply,
    RecoveryRequest,
    ReplayRequest,
    ReplicaInfo,
    StageRequest,
)
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import NO_REPLICA, TERM_MAX, Index, Member, Membership, ReplicaId, ShardId

_RECOVERY: Final = -1
"""The value of ``StageChunk.receipt`` and ``InstallSnapshot.number`` that marks a command as part of a recovery.

Snapshot transfers use positive numbers.
"""
_APPLY_BYTES_MAX: Final = 1 << 20
"""The most entry bytes that are applied per shard in one turn."""
_REPLICA_MAX: Final = 2**31


@attrs.define(slots=True)
class _Withdrawn:
    """A shard that is out of service on this host while it is being recovered."""

    voter: Voter | None
    """The former local replica, or None if this host had none."""
    replica: ReplicaId
    """The replica id of the recovered replica. ``NO_REPLICA`` until one is assigned, if this host had no replica."""
    key_range: KeyRange = attrs.field(factory=KeyRange)
    """The range of the keys that ``voter`` has in the store.

    It can be wider than the state machine's range, because a split that is applied during the recovery deletes no keys.
    """
    image: MachineImage | None = None
    """The voter's unflushed state after its whole log is applied. It is taken once, and reused if the install is
    retried.
    """
    request: ForceRecoverRequest | None = None
    """The request in progress. None after the store has rejected the install."""
    connection: int = 0
    is_written: bool = False
    """Whether the install for ``request`` has been sent to the store."""


class Recovery:
    """Handles ``InventoryRequest``, ``ReplayRequest``, ``StageRequest`` and ``ForceRecoverRequest``.

    If the store rejects the staged snapshot, the shard stays withdrawn, with its data intact, until another request
    succeeds or the host restarts.
    """

    def __init__(self, context: HostContext) -> None:
        self._host = context.host
        self._replicas = context.replicas
        self._lifecycle = context.lifecycle
        self._addresses = context.addresses
        self._outbox = context.outbox
        self._touch = context.touch
        self._staging: dict[ShardId, tuple[int, StageRequest]] = {}
        """For each shard, the connection and request of the chunk that the store is staging."""
        self.withdrawn: dict[ShardId, _Withdrawn] = {}
        """The shards that are being recovered. ``turn`` is needed only while this is not empty."""
        self.is_busy = False
        """Whether entries remain to be applied, so that another turn is due immediately."""

    # Requests.

    def inventory(self, connection: int, request: InventoryRequest, now_us: int) -> None:
        """Reply with a description of each undamaged local replica, including the withdrawn ones."""
        sound = [each for each in self._replicas.values() if not _is_damaged(each)]
        sound += [each.voter for each in self.withdrawn.values() if each.voter is not None]
        self._outbox.reply(
            connection, RecoveryReply(request.request_id, tuple([self._replica_info(each) for each in sound]))
        )

    def _replica_info(self, replica: Replica) -> ReplicaInfo:
        machine, log, former = replica.machine, replica.log, self.withdrawn.get(replica.shard)
        shard_map = self._addresses.shard_map
        divisions = unapplied_divisions(replica) if shard_map is not None and shard_map.may_split else []
        held = ReplicaInfo(
            self._host,
            replica.shard,
            int.from_bytes(machine.lineage, "big"),
            log.last_term,
            log.last_index,
            replica.commit_index,
            machine.revision,
            machine.last_replica,
            applied_index=machine.last_applied,
            transaction_index=machine.transactions.last_step_index,
            open_transactions=machine.transactions.open_writes,
            end=(machine.key_range if former is None else former.key_range).end,
            awaits_split_state=replica.awaits_split_state,
            split_index=divisions[0].index if divisions else 0,
            start=machine.key_range.start,
            has_caught_up=replica.commit_index >= replica.readable_from,
        )
        if not isinstance(replica, Voter):
            return held
        raft = replica.raft
        may_stand = raft.is_electable() and not replica.stopped
        return attrs.evolve(held, replica=raft.replica, membership=raft.membership, may_stand=may_stand)

    def replay(self, connection: int, request: ReplayRequest, now_us: int) -> None:
        """Apply the uncommitted entries of a leaderless shard, so that a shard that was split from it can be recovered
        from its snapshot.

        This is safe because the shard's own forced recovery is about to apply the same entries. The reply's index is 0
        until the replay is complete.
        """
        voter, shard_map = self._replicas.get(request.shard), self._addresses.shard_map
        child = None if shard_map is None else shard_map.shard_by_id(request.child)
        if not isinstance(voter, Voter) or not voter.serving or shard_map is None or child is None:
            error = InvalidArgument(f"host {self._host} cannot replay shard {request.shard} for shard {request.child}")
            self._answer(connection, request, error)
            return
        if voter.raft.leading is not None:
            self._answer(connection, request, Conflict(f"shard {request.shard} has a leader: run the recovery again"))
            return
        applied = voter.machine.last_applied
        if applied == voter.commit_index:
            voter.raft.force_commit(_replayable_index(voter, shard_map, child.key_range))
            self._touch(voter)
        index = applied if applied == voter.commit_index else 0
        self._outbox.reply(connection, RecoveryReply(request.request_id, index=index))

    def stage(self, connection: int, request: StageRequest, now_us: int) -> None:
        """Pass a snapshot chunk to the store, and reply once it is staged."""
        error = self._refusal(request.shard)
        if error is not None:
            self._answer(connection, request, error)
            return
        self._staging[request.shard] = (connection, request)
        self._outbox.snapshots.append(
            StageChunk(request.shard, request.number, request.data, _RECOVERY, is_awaited=True)
        )

    def force_recover(self, connection: int, request: ForceRecoverRequest, now_us: int) -> None:
        """Withdraw the local replica and start its recovery. Replies once the recovered state is durable."""
        shard = request.shard
        former = self.withdrawn.get(shard)
        if former is None:
            voter = self._replicas.get(shard)
            former = _Withdrawn(None, NO_REPLICA)
            if isinstance(voter, Voter):
                former = _Withdrawn(voter, voter.raft.replica, voter.machine.key_range)
        error = self._refusal(shard) or self._validation_error(request, former)
        if error is not None:
            self._answer(connection, request, error)
            return
        former.request, former.connection, former.is_written = request, connection, False
        self.withdrawn[shard] = former
        self._lifecycle.withdraw(shard, now_us)

    def _refusal(self, shard: ShardId) -> ShardraftError | None:
        replica, former = self._replicas.get(shard), self.withdrawn.get(shard)
        if self._lifecycle.empty_state(shard) is None:
            return InvalidArgument(f"host {self._host} is not a voter host of a cluster with shard {shard}")
        is_recovering = shard in self._staging or (former is not None and former.request is not None)
        if is_recovering or self._lifecycle.is_changing(shard) or (replica is not None and replica.installing):
            return Overloaded(f"host {self._host} is replacing its replica of shard {shard}")
        if replica is not None and _is_damaged(replica):
            return Conflict(f"the replica of shard {shard} on host {self._host} is damaged: count that host as lost")
        return None

    def _validation_error(self, request: ForceRecoverRequest, former: _Withdrawn) -> ShardraftError | None:
        """Return the error for an invalid or outdated request, or None.

        The new recovery epoch must start above the index, revision and term of both the local replica and the staged
        snapshot.
        """
        highest, term = request.staged_index, request.staged_term
        if former.voter is not None:
            held = self._replica_info(former.voter)
            if held.lineage > request.lineage:
                return Conflict(f"shard {request.shard} has been recovered meanwhile")
            highest, term = max(highest, held.last_index, held.revision), max(term, held.last_term)
        replica_ids = {former.replica, *[member.replica for member in request.others if member.replica]}
        hosts = {self._host, *[member.host for member in request.others if member.host]}
        if not len(replica_ids) == len(hosts) == 1 + len(request.others):
            return InvalidArgument("each member needs a distinct replica id and host")
        if former.voter is None:
            # A rejected install may have assigned this id. No inventory shows it, so the request cannot allow for it.
            replica_ids.remove(former.replica)
        last_replica = max(replica_ids, default=NO_REPLICA)
        is_above = highest < request.start and term < request.term and last_replica <= request.last_replica
        if not is_above or max(request.start, request.term) > TERM_MAX // 2 or request.last_replica > _REPLICA_MAX:
            return InvalidArgument("recovery must start above the shard's previous counters, and within their range")
        return None

    def _answer(self, connection: int, request: RecoveryRequest, error: ShardraftError | None = None) -> None:
        number = request.request_id
        self._outbox.reply(connection, RecoveryReply(number) if error is None else ErrorReply(number, error))

    # Progress of a recovery.

    def turn(self) -> None:
        """Apply the remaining log of each withdrawn replica, and then write its recovered state.

        A replica is skipped while it is still in ``replicas``. ``ReplicaLifecycle`` removes it from there once it has
        no disk writes outstanding.
        """
        self.is_busy = False
        for shard, former in self.withdrawn.items():
            request, voter = former.request, former.voter
            if request is None or former.is_written or shard in self._replicas:
                continue
            if voter is not None and voter.machine.last_applied < voter.log.last_index:
                # Apply uncommitted entries too: the lost hosts may have committed and acknowledged any of them.
                low, high = voter.machine.last_applied + 1, voter.log.last_index + 1
                for entry in voter.log.entries(low, high, _APPLY_BYTES_MAX):
                    _apply_in_recovery(voter, entry)
                self.is_busy = True
            else:
                self._write(request, former)

    def _write(self, request: ForceRecoverRequest, former: _Withdrawn) -> None:
        shard, voter = request.shard, former.voter
        empty = self._lifecycle.empty_state(shard)
        assert empty is not None, "a shard must never disappear from the shard map"
        if former.image is None:
            former.image = MachineImage(empty, {})
            if voter is not None:
                image = voter.machine.begin_flush()
                former.image = attrs.evolve(image, state=attrs.evolve(image.state, key_range=former.key_range))
        created = NO_REPLICA
        if not former.replica:
            former.replica = created = max(request.last_replica, self._lifecycle.tombstone_of(shard)) + 1
        members = sorted([Member(former.replica, self._host), *request.others], key=lambda member: member.replica)
        staging = tuple([member.replica for member in members if member.host != self._host])
        recovery = ForcedRecovery(
            former.image,
            encode_membership(Membership(tuple(members), (former.replica,), (), staging)),
            max(request.last_replica, former.replica),
            created,
            request.staged_index,
            request.staged_term,
            request.staged_shard or shard,
            empty.key_range,
            empty.epoch,
        )
        term = request.term if voter is None else max(request.term, voter.raft.term + 1)
        self._outbox.snapshots.append(InstallSnapshot(shard, _RECOVERY, request.start, term, recovery))
        former.is_written = True

    def handles_staged(self, event: ChunkStaged | SnapshotNotStaged) -> bool:
        """Answer the recovery request that uploaded a snapshot chunk, once the store has staged the chunk or failed to.

        Returns whether the event was handled. False means that the chunk belongs to an ordinary snapshot transfer
        between hosts, and not to a forced recovery.
        """
        if event.receipt != _RECOVERY:
            return False
        connection, request = self._staging.pop(event.shard)
        self._answer(connection, request, Conflict(event.reason) if isinstance(event, SnapshotNotStaged) else None)
        return True

    def handles_installed(self, event: SnapshotInstalled | SnapshotRejected) -> bool:
        """Handle the result of installing a recovered state. Returns False if the event is about another install."""
        if event.number != _RECOVERY:
            return False
        former = self.withdrawn[event.shard]
        request, former.request = former.request, None
        assert request is not None, "a recovery install must have a pending request"
        if isinstance(event, SnapshotRejected):
            self._answer(former.connection, request, Conflict(event.reason))
            return True
        del self.withdrawn[event.shard]
        index, term = event.state.last_applied, event.state.last_applied_term
        stored = RecoveredShard(
            event.shard, HardState(commit_index=index), LogSummary(index + 1, term), event.state, former.replica
        )
        self._lifecycle.resume(stored, event.now_us)
        self._outbox.log_events.append(ShardForceRecovered(event.shard, index))
        self._answer(former.connection, request)
        return True


def _is_damaged(replica: Replica) -> bool:
    return not (replica.serving or replica.installing or replica.awaits_split_state)


def _apply_in_recovery(voter: Voter, entry: Entry) -> None:
    """Apply an entry to a withdrawn replica.

    A split creates no child here. It only narrows the state machine's range, so that later entries have the outcomes
    that clients may already have received.
    """
    voter.apply_entry(entry)
    if voter.machine.last_applied < entry.index:
        voter.machine.divide(entry.index, entry.term, entry.time_us, entry.checksum, decode_split_step(entry.payload))
        voter.split_entry = None
    voter.noticed_splits.pop(voter.shard, None)


def _replayable_index(voter: Voter, shard_map: ShardMap, kept: KeyRange) -> Index:
    """Return the index up to which ``voter`` can safely apply its log next.

    The replay must not split off keys of the range ``kept``, or make a split that ``shard_map`` does not have.
    """
    divisions = unapplied_divisions(voter)
    if not divisions:
        return voter.log.last_index
    entry = divisions[0]
    if entry.index > voter.machine.last_applied + 1:
        return entry.index - 1  # Whether the entry splits the shard depends on the state just before it.
    step = decode_split_step(entry.payload)
    is_harmless = step.split in shard_map.splits and b"" < kept.end <= step.split.boundary
    return entry.index if is_harmless or not voter.machine.will_divide(step) else entry.index - 1
