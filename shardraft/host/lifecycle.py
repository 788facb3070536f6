"""Which replicas live on this host: made when a leader speaks to one, removed when they have left their group.

A host that hears a leader name a replica of it which it does not hold makes that replica,
empty; what follows brings it up to date. A replica that has applied a configuration in which it has no
part any more is removed, and a tombstone keeps its number from ever coming back: a number stands for
one vote and one log, and those of a removed replica are gone (docs/protocol.md, "Members").
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

import attrs

from shardraft.host.context import HostContext
from shardraft.host.events import ReplicaCreated, ReplicaRemoved
from shardraft.host.messages import RemovalNotice, SnapshotChunk, SnapshotChunkReply
from shardraft.host.ports import Recovered, RecoveredShard, empty_state, with_membership
from shardraft.host.replica import LearnerReplica, Replica
from shardraft.host.snapshots.service import SnapshotService
from shardraft.host.turn import CreateReplica, RemoveReplica, ReplicaJoined, ReplicaLeft
from shardraft.host.voter import Voter
from shardraft.kv.machine import MachineState, ShardStateMachine
from shardraft.raft.core import Raft
from shardraft.raft.log import RaftLog
from shardraft.raft.membership import UNKNOWN, decode_membership
from shardraft.raft.messages import AppendEntries, Heartbeat, RequestPreVote, RequestVote, ShardMessage
from shardraft.raft.ready import HardState, LogSummary, Refused, Role
from shardraft.shards.shard_map import Shard, ShardMap
from shardraft.types import NO_HOST, NO_REPLICA, HostId, ReplicaId, ShardId

_PREFERRED: Final = 1
"""First replicas lie on all hosts in turn, so leaders begin even. Where this one has left, the planner sees to it."""


class ReplicaMaker:
    """Makes the replicas of one host. ``random`` is the host's; every voter gets randomness of its own from it."""

    def __init__(self, context: HostContext, random: Random) -> None:
        self._context = context
        self._host = context.host
        self._config = context.config
        self._store = context.store
        self._codec = context.codec
        self._random = random
        self._rounds = context.rounds
        self._pending = context.pending
        self.noticed_splits: dict[ShardId, Replica] = {}

    def voter(self, shard: Shard, stored: RecoveredShard, now_us: int, slot_bytes: int) -> Voter:
        """A member of the group of ``shard``, which is as the map says.

        The configuration is the applied state's: the map may be older, and the entry that brought it compacted.
        A replica that came to a running group knows none until its leader tells it.
        """
        config = self._config
        state = stored.state if stored.replica else with_membership(stored.state, shard)
        membership = decode_membership(state.membership) if state.membership else UNKNOWN
        raft = Raft(
            shard=shard.shard,
            replica=stored.replica or shard.membership.replica_on(self._host),
            membership=membership,
            membership_index=state.last_applied,
            log=self._log_of(stored),
            hard_state=_hard_state_of(stored),
            config=config.raft,
            random=Random(self._random.getrandbits(64)),
            now_us=now_us,
            time_us=state.time_us,
            preferred=_PREFERRED,
            contact_of=self._rounds.contact_of,
        )
        machine = ShardStateMachine(state, self._store, config.limits)
        voter = Voter(self._context, raft, machine, now_us, slot_bytes)
        voter.history.load(state.history)
        voter.noticed_splits = self.noticed_splits
        return voter

    def learner(self, stored: RecoveredShard) -> LearnerReplica:
        """A replica outside the group, which follows a parent."""
        limits = self._config.limits
        machine = ShardStateMachine(stored.state, self._store, limits)
        replica = LearnerReplica(stored.shard, self._log_of(stored), machine, self._codec, limits, self._pending)
        replica.history.load(stored.state.history)
        replica.noticed_splits = self.noticed_splits
        return replica

    def _log_of(self, stored: RecoveredShard) -> RaftLog:
        cache_bytes_max = self._config.raft.log_cache_bytes_max
        return RaftLog(stored.shard, self._store, stored.log, cache_bytes_max=cache_bytes_max)


def _hard_state_of(stored: RecoveredShard) -> HardState:
    """The recovered hard state; what was flushed was committed, even where the commit index was not yet written."""
    commit_index = max(stored.hard_state.commit_index, stored.state.last_applied)
    return attrs.evolve(stored.hard_state, commit_index=commit_index)


class ReplicaLifecycle:
    """The one who puts voters into the tables of a host and takes them out.

    A replica on its way out is *leaving*: it is stopped, and goes once nothing of it can reach the disk
    any more. Until the store has said ``ReplicaRemoved``, or ``ReplicaCreated`` of one being made, what is said
    to the shard here is dropped; whoever says it says it again.
    """

    def __init__(self, context: HostContext) -> None:
        self._places = context.addresses
        self.former_leaders: dict[ShardId, HostId] = {}
        """Of shards that were removed from here: who led them then, or is likely to know."""
        self.may_be_lost: Callable[[ShardId, ReplicaId], bool] = lambda shard, replica: False
        """Set by the driver: whether a replica without a tombstone may have existed on this host's former disk."""
        self.host = context.host
        self._voters = context.voters
        self._replicas = context.replicas
        self._maker = context.maker
        self._outbox = context.outbox
        self._flushing = context.flusher
        self._tree = context.tree
        self._touch = context.touch
        self._tombstones: dict[ShardId, ReplicaId] = {}
        self._leaving: dict[ShardId, Voter] = {}
        self._withdrawn: set[ShardId] = set()
        self._creating: dict[ShardId, CreateReplica] = {}
        self._removing: dict[ShardId, ReplicaId] = {}
        self._commands: list[CreateReplica | RemoveReplica] = []

    # Replicas come.

    def begin(self, recovered: Recovered, now_us: int) -> None:
        """Make the replicas that the store holds."""
        self._tombstones = {tombstone.shard: tombstone.replica for tombstone in recovered.tombstones}
        for stored in recovered.shards:
            shard = self._shard_of(stored.shard)
            assert shard is not None, "a host holds shards of its map only"
            if stored.replica or shard.membership.replica_on(self.host):
                self._settle(self._maker.voter(shard, stored, now_us, self._slot_bytes))

    @property
    def _slot_bytes(self) -> int:
        assert self._places.shard_map is not None, "a voter host starts from a shard map"
        return self._places.shard_map.partitioning.slot_bytes

    def _shard_of(self, shard: ShardId) -> Shard | None:
        if self._places.shard_map is None:
            return None
        return self._places.shard_map.shard_by_id(shard)

    def _settle(self, voter: Voter) -> None:
        self._voters[voter.shard] = self._replicas[voter.shard] = voter
        self._touch(voter)  # Its first turn offers it to children.

    def misdirected(self, host: HostId, message: ShardMessage, now_us: int) -> None:
        """A message to a replica that is not here: one that is to be made, one that left, or nonsense."""
        shard, replica = message.shard, message.to_replica
        voter = self._voters.get(shard)
        if voter is not None and isinstance(message, RequestPreVote | RequestVote):
            if not voter.stopped:
                self.asked_for_vote(voter, host, message.from_replica)
            return
        if self.may_be_lost(shard, replica) or replica <= self._tombstones.get(shard, NO_REPLICA):
            if isinstance(message, SnapshotChunk):
                # Unanswered, the transfer would keep one of the sender's few slots from the replicas that need it.
                refusal = SnapshotChunkReply(
                    shard, message.term, replica, message.from_replica, message.snapshot_id, 0, True
                )
                self._outbox.to_host(host, refusal)
            return
        if not self._may_create(shard, replica):
            return
        shard_map = self._places.shard_map
        is_of_leader = type(message) in (AppendEntries, Heartbeat, SnapshotChunk)
        if shard_map is None or shard_map.shard_by_id(shard) is None:
            if shard_map is None or not shard_map.is_reshaping:  # Otherwise the news of a split is on its way.
                self._outbox.log_events.append(Refused(shard, f"a message of host {host} for a shard that no map has"))
        elif isinstance(message, RequestPreVote | RequestVote) and shard_map.ancestors_of(shard):
            self.create(shard, replica)  # A member that missed the split may be needed to elect the first leader.
        elif not is_of_leader or (voter is not None and replica < voter.raft.replica):
            return  # A leader says more, or it is said to a replica that was here before.
        elif voter is not None:
            # A host gets a second number only after it is committed that the first has left. Who may be needed as a
            # leader goes only when a member has said that it left: ask the one that names the second.
            if voter.stopped or not voter.raft.may_stand():
                self._leave(voter, now_us)
            else:
                self._ask(voter, host, message.from_replica)
        else:
            self.create(shard, replica)

    def _may_create(self, shard: ShardId, replica: ReplicaId) -> bool:
        """False while the store works on the shard, and for a number that has been or may have been here before."""
        if shard in self._withdrawn or shard in self._creating or shard in self._removing:
            return False
        shard_map = self._places.shard_map
        lineage = [shard] if shard_map is None else [shard, *shard_map.ancestors_of(shard)]
        return replica > self.tombstone_of(shard) and not any(self.may_be_lost(each, replica) for each in lineage)

    def create(self, shard: ShardId, replica: ReplicaId) -> None:
        """Make an empty replica of a shard of the map, unless there is one or this number must not be used."""
        if shard not in self._voters and self._may_create(shard, replica):
            assert self._places.shard_map is not None, "the shard is in the map"
            self._creating[shard] = command = CreateReplica(replica, empty_state(self._places.shard_map, shard))
            self._commands.append(command)

    def created(self, event: ReplicaCreated) -> None:
        """The new replica is on the disk: from here on it follows. What it knows of its group, its leader tells."""
        command = self._creating.pop(event.shard)
        shard = self._shard_of(event.shard)
        assert shard is not None, "a shard leaves no map"
        self._tombstones.pop(event.shard, None)
        stored = RecoveredShard(event.shard, HardState(), LogSummary(), command.state, command.replica)
        voter = self._maker.voter(shard, stored, event.now_us, self._slot_bytes)
        if voter.awaits_split_state:
            voter.raft.promised_until_us = 0  # No lease rests on a new replica, and writes wait for this election.
        self._settle(voter)
        self._outbox.log_events.append(ReplicaJoined(event.shard, command.replica))

    # Shards begin a new life (``host.control.recovery``).

    def empty_state(self, shard: ShardId) -> MachineState | None:
        """What a new replica of ``shard`` begins with; None if there can be none here."""
        place, shard_map = self._shard_of(shard), self._places.shard_map
        if place is None or shard_map is None or shard_map.host_by_id(self.host) is None:
            return None
        return attrs.evolve(empty_state(shard_map, shard), key_range=place.key_range, epoch=shard_map.epoch)

    def is_changing(self, shard: ShardId) -> bool:
        """Whether a replica of ``shard`` is on its way in or out."""
        return shard in self._creating or shard in self._leaving or shard in self._removing

    def tombstone_of(self, shard: ShardId) -> ReplicaId:
        return self._tombstones.get(shard, NO_REPLICA)

    def withdraw(self, shard: ShardId, now_us: int) -> None:
        """Let the replica leave the tables but stay on the disk, and make no other, until ``resume``."""
        self._withdrawn.add(shard)
        if shard in self._voters:
            self._leave(self._voters[shard], now_us)

    def resume(self, stored: RecoveredShard, now_us: int) -> None:
        """Go on with what the store now holds of a shard that was withdrawn."""
        shard = self._shard_of(stored.shard)
        assert shard is not None, "a shard leaves no map"
        self._withdrawn.remove(stored.shard)
        self._tombstones.pop(stored.shard, None)
        self._settle(self._maker.voter(shard, stored, now_us, self._slot_bytes))

    # Replicas go.

    def judge(self, voter: Voter, now_us: int) -> None:
        """The configuration that ``voter`` has applied is another than before: has it left?

        It has when its own number was given out by then and is none of a member. A leader goes through
        with its retirement first (thesis 4.2.2).
        """
        has_left = _has_left(voter, voter.raft.replica, self.host)
        if has_left and voter.raft.role is Role.LEADER:
            return
        voter.judged_membership = voter.machine.membership
        if has_left:
            self._leave(voter, now_us)

    def stranger(self, voter: Voter, host: HostId, message: ShardMessage) -> None:
        """``host`` may not speak for the replica that it names. If that has left, it does not know: tell it."""
        if voter.has_removed(message.from_replica):
            if isinstance(message, RequestPreVote | RequestVote) and not voter.stopped:
                self._tell(voter, host, message.from_replica)
            return
        self._outbox.log_events.append(Refused(voter.shard, f"a message of host {host} for another replica"))

    def asked_for_vote(self, voter: Voter, host: HostId, replica: ReplicaId) -> None:
        """A member, as far as the kept log tells, would be elected: tell it if it is applied here that it left.

        The leader sends it the log too, but may not be asked: a configuration that was never committed, by which
        that replica goes, may be one without the leader. Nor may the log reach back to where theirs agree.
        """
        if _has_left(voter, replica, host):
            self._tell(voter, host, replica)

    def ask_elsewhere(self, voter: Voter, hosts: tuple[HostId, ...]) -> None:
        """Those that ``voter`` knows do not answer: they may have left, and it may. Ask on one of the other hosts."""
        voter.is_unanswered = False
        others = [host for host in hosts if not voter.raft.membership.replica_on(host)]
        if others:
            self._ask(voter, voter.raft.random.choice(others), NO_REPLICA)

    def _ask(self, voter: Voter, host: HostId, replica: ReplicaId) -> None:
        """Ask ``replica``, or whichever there is on ``host``, for a vote: it tells whether ``voter`` has left."""
        raft, log = voter.raft, voter.raft.log
        question = RequestPreVote(voter.shard, raft.term + 1, raft.replica, replica, log.last_index, log.last_term)
        self._outbox.to_host(host, question)

    def _tell(self, voter: Voter, host: HostId, replica: ReplicaId) -> None:
        raft = voter.raft
        self._outbox.to_host(host, RemovalNotice(voter.shard, raft.term, raft.replica, replica))

    def told(self, voter: Voter, host: HostId, now_us: int) -> None:
        """A member on ``host`` knows that it is committed that ``voter`` has left."""
        if voter.raft.role is not Role.LEADER:
            self._leave(voter, now_us)
            if voter.raft.leader == NO_REPLICA:
                self.former_leaders[voter.shard] = host

    def drop_leftovers(self, shard_map: ShardMap, now_us: int) -> None:
        """Remove replicas that never ask whether they have left: stopped ones, and those of a move that was given up.

        A committed configuration with a higher number than theirs, and without this host, shows that they have.
        """
        for voter in self._voters.values():
            shard = shard_map.shard_by_id(voter.shard)
            if shard is None or not shard.membership_index or shard.membership.replica_on(self.host):
                continue
            is_past = shard.membership.members[-1].replica > voter.raft.replica
            if is_past and (voter.stopped or (voter.raft.leading is None and not voter.raft.may_stand())):
                self._leave(voter, now_us)

    def _leave(self, voter: Voter, now_us: int) -> None:
        if voter.shard in self._leaving:
            return
        self.former_leaders[voter.shard] = self._likely_leader(voter)
        voter.leave(now_us)
        self._leaving[voter.shard] = voter
        self._tree.feed.remove_shard(voter.shard)
        self._outbox.log_events.append(ReplicaLeft(voter.shard, voter.raft.replica))

    def _likely_leader(self, voter: Voter) -> HostId:
        """The leader that it followed; for one that led itself, a voter of the configuration without it."""
        raft, encoded = voter.raft, voter.machine.membership
        if raft.leader_host not in (NO_HOST, self.host) or not encoded:
            return raft.leader_host
        membership = decode_membership(encoded)
        hosts = [membership.host_of(replica) for replica in membership.voters]
        return next((host for host in hosts if host != self.host), NO_HOST)

    def turn(self, copying: SnapshotService, has_unsubmitted: Callable[[ShardId], bool], now_us: int) -> None:
        """Let those go of whom nothing waits for the disk; called when the turn's batches are made."""
        if not self._leaving:
            return
        for voter in list(self._leaving.values()):
            shard = voter.shard
            if voter.installing or self._flushing.is_flushing(voter) or has_unsubmitted(shard):
                continue
            if copying.leave(shard, now_us):
                del self._leaving[shard], self._voters[shard], self._replicas[shard]
                self._flushing.left(voter)
                if shard in self._withdrawn:
                    continue
                self._removing[shard] = voter.raft.replica
                self._commands.append(RemoveReplica(shard, voter.raft.replica))

    def discard(self, shard: ShardId) -> None:
        """Delete what a learner has stored of a shard whose split was undone. That id is never used again."""
        self._removing[shard] = NO_REPLICA
        self._commands.append(RemoveReplica(shard, NO_REPLICA))

    def take_commands(self) -> tuple[CreateReplica | RemoveReplica, ...]:
        """What the store is to make and to remove."""
        if not self._commands:
            return ()
        taken, self._commands = self._commands, []
        return tuple(taken)

    def removed(self, event: ReplicaRemoved) -> None:
        """Nothing of the replica is left but its tombstone."""
        self._tombstones[event.shard] = self._removing.pop(event.shard)

    def leader_hint(self, shard: ShardId) -> HostId:
        """Who may lead a shard that this host does not hold."""
        return self.former_leaders.get(shard, NO_HOST)


def _has_left(voter: Voter, replica: ReplicaId, host: HostId) -> bool:
    """Whether ``voter`` has applied a configuration in which ``replica``, given out by then, has no part."""
    machine = voter.machine
    given_out = machine.last_replica >= replica and machine.membership != b""
    return given_out and decode_membership(machine.membership).host_of(replica) != host
