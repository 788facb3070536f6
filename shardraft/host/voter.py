"""One voter's replica of a shard: Raft around the log and the machine, and the clients that wait for it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Sequence
from itertools import chain
from typing import Final, TypeAlias

from shardraft.errors import InvalidArgument, NotLeader, Overloaded, SessionExpired, ShardraftError, TooLarge
from shardraft.host.context import HostContext
from shardraft.host.expiry import ExpiryTimer
from shardraft.host.messages import DelegatedChunk, HashCheck, SnapshotChunkReply, SnapshotDelegationReply
from shardraft.host.pending import Pending
from shardraft.host.replica import AnswerableReads, HashChecker, Replica
from shardraft.host.splits.load import Load
from shardraft.host.turn import ReplicaStopped
from shardraft.kv.commands import DELETE, KEEP, ApplyResult, Batch, Refusal, level_of
from shardraft.kv.machine import ShardStateMachine
from shardraft.kv.renewals import LOW_DISK_RENEWED_BYTES_MAX, RENEWALS_LEVEL, RENEWED_BYTES_MAX
from shardraft.kv.transactions.steps import Step, StepResult
from shardraft.raft.core import Raft
from shardraft.raft.entry import HEADER_BYTES, Entry, EntryKind
from shardraft.raft.group import Group
from shardraft.raft.messages import (
    AppendEntriesReply,
    HeartbeatReply,
    RequestPreVoteReply,
    RequestVoteReply,
    ShardMessage,
)
from shardraft.raft.progress import Progress, ProgressState
from shardraft.raft.ready import RaftLogEvent, Ready, Reconfigured, Role, StateLost
from shardraft.requests import FollowerStatus, ReadRequest, ScanRequest, WriteReply, WriteRequest
from shardraft.shards.keyspace import SLOT_BYTES
from shardraft.types import FEATURE_LEVEL, NEVER_US, NO_HOST, TERM_MAX, HostId, Index, ReplicaId, ShardId, Term

_ANSWERS: Final = (
    AppendEntriesReply,
    HeartbeatReply,
    RequestPreVoteReply,
    RequestVoteReply,
    SnapshotChunkReply,
    SnapshotDelegationReply,
    DelegatedChunk,
)
"""What a replica says because another asked it, and not because it leads or stands for election."""

LevelRefusal: TypeAlias = Callable[[Batch, int], ShardraftError]
"""Given a batch and the time, returns the error saying that the feature level that it needs is not in use."""

_LARGE_BYTES: Final = 16 << 10
"""A batch from this size on is looked for among those under way before it is appended."""

STRANGERS_MAX: Final = 64
"""Strangers whose hosts are remembered; beyond, the one met first is forgotten."""


class ReplicaHosts(dict[ReplicaId, HostId]):
    """The host of each replica that the group has to do with; ``NO_HOST`` for one that nobody has heard of.

    A lookup is one in a dictionary; what is not in it yet is asked of Raft, which knows the members of the
    present and, while the log does, of former configurations. A *stranger* is a replica that Raft does not
    know, or for certain: a leader or a candidate of a later configuration than this replica has seen. It is heard
    all the same, and answered where it spoke from (docs/protocol.md, "Members"; thesis 4.1).
    """

    def __init__(self, raft: Group) -> None:
        super().__init__()
        self._raft = raft
        self._strangers: dict[ReplicaId, HostId] = {}

    def __missing__(self, replica: ReplicaId) -> HostId:
        host = self._raft.host_of(replica) or self._strangers.get(replica, NO_HOST)
        if host:
            self[replica] = host
        return host

    def reconfigured(self) -> None:
        """Another configuration is in effect."""
        self.clear()

    def meet(self, replica: ReplicaId, host: HostId, *, is_answer: bool) -> bool:
        """``replica`` speaks from ``host``: True unless it is known to be on another host.

        A configuration that is not committed may be lost, and a later leader gives its numbers to other hosts. So it
        refutes nobody who leads or stands for election, for a number votes only once it is committed whose it is. It
        does refute answers: those of a replica that was made in vain would count for the member of the same number.
        """
        raft = self._raft
        known = raft.host_of(replica)
        if known == host:
            self[replica] = host
            return True
        if known and (is_answer or raft.committed_host_of(replica)):
            return False
        strangers = self._strangers
        strangers.pop(replica, None)
        strangers[replica] = self[replica] = host
        if len(strangers) > STRANGERS_MAX:
            oldest = next(iter(strangers))
            del strangers[oldest]
            self.pop(oldest, None)
        return True


class Voter(Replica):
    """One Raft group's member on this host, and the clients' requests that wait for it."""

    def __init__(
        self, context: HostContext, raft: Raft, machine: ShardStateMachine, now_us: int, slot_bytes: int
    ) -> None:
        super().__init__(raft.log.shard, raft.log, machine, context.codec, context.config.limits, context.pending)
        self.raft = raft
        self._snapshots_wanted: list[ReplicaId] = []
        self._outbox = context.outbox
        self._commits = context.commits
        self._slot_bytes = slot_bytes
        self._roster = ReplicaHosts(raft)
        self._appended: dict[Index, Pending] = {}
        self._sent_again: dict[Index, list[Pending]] = {}
        """Further requests with the batch that was appended there."""
        self._reads_arrived: list[Pending] = []
        self._reads_asked: dict[int, list[Pending]] = {}
        self._reads_ready: deque[tuple[Index, list[Pending]]] = deque()
        self._read_context = 0
        self._ask_arrived = 0
        self._asks: dict[int, int] = {}
        """The number of the ask that shares a read index, by its context."""
        self.confirmed: tuple[int, Index] | None = None
        """The latest ask that a quorum has confirmed and its read index, until ``host.reads.proofs`` takes them."""
        self._leads = False
        self.stopped = False
        """It differs from what was agreed on, or has left: it steps, votes, applies and answers nothing any more."""
        self.has_left = False
        """It stopped because it was removed from its group, which is not a fault."""
        self.is_unanswered = False
        """It asked for votes, and for an election timeout nobody whom it knows decided the matter."""
        self.judged_membership: bytes | None = None
        """The applied configuration that this replica was last seen to be in."""
        self._comparing = HashChecker()
        self._told_index: Index = 0
        self.expiry = ExpiryTimer(raft, machine, context.config.limits, now_us)
        self.deferred: list[tuple[Pending, Batch | None]] = []
        """For ``host.transactions`` to take: transactions, writes that met a hold, and snapshot reads (no batch)."""
        self.applied_steps: list[tuple[Index, list[Step], list[StepResult]]] = []
        """Likewise: the transaction entries that were applied while this replica led."""
        self.proposed_steps: dict[tuple[Term, Index], list[Step]] = {}
        self.is_draining = False
        """A split is waiting for open transactions to finish, so no new one takes a hold."""
        self.load = Load()

    @property
    def has_transaction_work(self) -> bool:
        if self.deferred or self.applied_steps:
            return True
        return self.machine.transactions.is_active

    @property
    def commit_index(self) -> Index:
        return self.raft.commit_index

    @property
    def applied_behind(self) -> bool:
        return self.machine.last_applied < self.raft.commit_index and self.split_entry is None

    @property
    def deadline_us(self) -> int:
        """When ``tick`` is to be called, but for a commit index that waits to be told (``tell_us``)."""
        if self.stopped:
            return NEVER_US
        leading, expiry_us = self.raft.leading, self.expiry.deadline_us
        is_pushing = leading is not None and leading.push.is_pending
        deadline_us = leading.heartbeat_timer.due_us if leading is not None and is_pushing else self.raft.deadline_us
        return deadline_us if deadline_us < expiry_us else expiry_us

    def host_of(self, replica: ReplicaId) -> HostId:
        """The host of ``replica``, ``NO_HOST`` when nobody knows."""
        return self._roster[replica]

    def hears(self, message: ShardMessage, host: HostId) -> bool:
        """Whether ``host`` may speak for the replica that ``message`` is from (``is_at``)."""
        replica = message.from_replica
        return self._roster[replica] == host or self.is_at(replica, host, is_answer=isinstance(message, _ANSWERS))

    def is_at(self, replica: ReplicaId, host: HostId, *, is_answer: bool = False) -> bool:
        """Whether ``host`` may speak for ``replica``, which may be one of a configuration not known here yet."""
        return not self.has_removed(replica) and self._roster.meet(replica, host, is_answer=is_answer)

    def has_removed(self, replica: ReplicaId) -> bool:
        """Whether it is applied here that ``replica`` has left; of those that the kept log names, Raft takes care."""
        return replica <= self.machine.last_replica and self._roster[replica] == NO_HOST

    # What clients ask.

    def write(self, pending: Pending, request: WriteRequest, now_us: int, level: int, refusal: LevelRefusal) -> None:
        """Decode and validate at the door, then append: an invalid batch never reaches the log.

        ``level`` is the feature level in use. See docs/protocol.md, "Entries".
        """
        try:
            if self.raft.role is not Role.LEADER:
                raise self._not_leader()
            if len(request.payload) >= _LARGE_BYTES and self._is_in_flight(pending, request.payload):
                return
            batch = self._codec.decode_batch(request.payload)
            if level < FEATURE_LEVEL and level_of(batch) > level:
                raise refusal(batch, now_us)
            self.machine.check(batch, self._slot_bytes)
            if level < RENEWALS_LEVEL and KEEP in batch.kinds:
                self._check_renewals(batch)
            self.expiry.before_write(len(batch.kinds), len(request.payload), now_us)
            if batch.cross_shard:
                self.load.operations += len(batch.kinds)  # Its keys may be in other shards, so none is sampled.
            else:
                self.load.note(batch.keys)
            if batch.cross_shard or (self.machine.transactions.holders and self._must_wait(batch)):
                self.deferred.append((pending, batch))
            else:
                self._append(pending, batch, request.payload, now_us)
        except ShardraftError as error:
            error.shard = self.shard
            self._pending.fail(pending, error)

    def _must_wait(self, batch: Batch) -> bool:
        """Saves an entry that would be refused. A retry goes ahead, since its session has the answer."""
        return self.machine.transactions.blocks(batch) and self.machine.sessions.result_of(batch) is None

    def append_deferred(self, pending: Pending, batch: Batch, now_us: int) -> None:
        """Append a write that has waited for a hold."""
        assert isinstance(pending.request, WriteRequest)
        try:
            self._append(pending, batch, pending.request.payload, now_us)
        except Overloaded as error:
            self._pending.fail(pending, error)

    def _append(self, pending: Pending, batch: Batch, payload: bytes, now_us: int) -> None:
        entry = self.raft.propose(EntryKind.BATCH, payload, now_us)
        pending.batch = batch
        pending.term = entry.term
        self._appended[entry.index] = pending

    def _check_renewals(self, batch: Batch) -> None:
        """Limit what one entry makes replicas rewrite. Routers split a batch that is refused as ``TooLarge``."""
        leading = self.raft.leading
        is_low = self.raft.lacks_space and leading is not None and not leading.transfer.will_transfer
        bytes_max = LOW_DISK_RENEWED_BYTES_MAX if is_low else RENEWED_BYTES_MAX
        if self.machine.renews_more_than(batch, bytes_max):
            remedy = "free disk space on the hosts" if is_low else "renew fewer keys in one batch"
            raise TooLarge(
                f"keep would rewrite more than {bytes_max} bytes of values: {remedy}, or finish the upgrade to "
                f"feature level {RENEWALS_LEVEL} (see `shardraft level`)"
            )

    def only_deletes(self, request: WriteRequest) -> bool:
        """Whether a write takes no room. One that is malformed takes none either: ``write`` refuses it."""
        try:
            kinds = self._codec.decode_batch(request.payload).kinds
        except ShardraftError:
            return True
        return kinds.count(DELETE) + kinds.count(KEEP) == len(kinds)

    def _is_in_flight(self, pending: Pending, payload: bytes) -> bool:
        """Whether this very batch was appended already, and is not applied: then both requests wait for that.

        Clients send again what takes long. Appended again, a large batch would take longer each time on a slow link.
        """
        for index, first in self._appended.items():
            request = first.request
            if first.term == self.raft.term and isinstance(request, WriteRequest) and request.payload == payload:
                pending.batch = first.batch  # From now on its outcome is unknown, as that of the first.
                self._sent_again.setdefault(index, []).append(pending)
                return True
        return False

    def read(self, pending: Pending) -> None:
        """A linearizable read: it joins the round that this turn will send (thesis 6.4)."""
        if self.raft.role is not Role.LEADER:
            self._pending.fail(pending, self._not_leader())
            return
        self._reads_arrived.append(pending)
        request = pending.request
        if isinstance(request, ReadRequest):
            self.load.note(request.keys)
        elif isinstance(request, ScanRequest):
            self.load.note((request.start,))

    def read_snapshot(self, pending: Pending, keys: Sequence[bytes]) -> None:
        """A read of keys in any shards, which runs as a transaction. Its keys enter the log, so they are checked."""
        if max([len(key) for key in keys]) > self._limits.key_bytes_max + SLOT_BYTES:
            error = InvalidArgument(f"a key is longer than {self._limits.key_bytes_max} bytes", shard=self.shard)
            self._pending.fail(pending, error)
        else:
            self.load.operations += 0 if self.raft.leading is None else len(keys)
            self.deferred.append((pending, None))

    def confirm(self, number: int) -> None:
        """This host's ask for a proof joins the round of this turn, as a read does. One that is lost comes again."""
        self._ask_arrived = number

    def _not_leader(self) -> NotLeader:
        return NotLeader(leader=self.raft.leader_host, shard=self.shard)

    # What a turn takes.

    def tick(self, now_us: int) -> None:
        if now_us >= self.raft.deadline_us:
            self.is_unanswered = self.raft.role is Role.PRE_CANDIDATE
            self.raft.tick(now_us)
        if now_us >= self.expiry.deadline_us:
            self.expiry.tick(now_us)

    @property
    def time_us(self) -> int:
        return self.machine.time_us if self.raft.leading is None else self.raft.leading.time_us

    @property
    def is_quiet(self) -> bool:
        """Whether a turn would find nothing here to say, to write, to apply, to answer or to judge."""
        raft, machine = self.raft, self.machine
        if raft.has_ready or machine.last_applied < raft.commit_index or self._leads is not (raft.role is Role.LEADER):
            return False
        if self._reads_arrived or self._ask_arrived or self._reads_ready or self._comparing.expected:
            return False
        return machine.membership is self.judged_membership

    def collect(self, now_us: int) -> bool:
        """Take what Raft has to say; True when this replica ceased to lead since the last time.

        What it writes, and what waits until that is durable, joins the forming batch of the log.
        """
        if self._reads_arrived or self._ask_arrived:
            self._ask_read_index(now_us)
        if self.raft.has_ready:
            self._take(self.raft.take_ready())
        led, self._leads = self._leads, self.raft.role is Role.LEADER
        if self._leads:
            return False
        if self._appended or self._reads_arrived:
            self._fail_waiting()
        return led

    @property
    def tell_us(self) -> int:
        """When this replica, which leads, is to tell followers the commit index; ``NEVER_US`` if it is not."""
        leading = self.raft.leading
        return NEVER_US if leading is None or self.stopped else leading.push.due_us

    def tell_commit(self, hosts: Container[HostId]) -> bool:
        """Let the commit index leave with the frames for ``hosts``; False when nobody is left to be told."""
        leading = self.raft.leading
        if leading is None or self.stopped:
            return False
        for message in leading.push.piggyback(hosts):
            self._outbox.to_host(self._roster[message.to_replica], message)
        return leading.push.is_pending

    def take_snapshots_wanted(self) -> Sequence[ReplicaId]:
        """Followers whose next entry is compacted."""
        if not self._snapshots_wanted:
            return ()
        taken, self._snapshots_wanted = self._snapshots_wanted, []
        return taken

    def compact(self, index: Index) -> None:
        self.raft.compact(index)
        self.history.trim()

    def pass_on_reads(self, answerable: AnswerableReads) -> None:
        """Hand on the reads whose index is applied by now."""
        while self._reads_ready and self._reads_ready[0][0] <= self.machine.last_applied:
            for pending in self._reads_ready.popleft()[1]:
                answerable.add(self, pending)

    def _ask_read_index(self, now_us: int) -> None:
        waiting, self._reads_arrived = self._reads_arrived, []
        ask, self._ask_arrived = self._ask_arrived, 0
        self._read_context += 1
        try:
            self.raft.read_index(self._read_context, now_us)
        except ShardraftError as error:
            for pending in waiting:
                error.shard = self.shard
                self._pending.fail(pending, error)
            return
        self._reads_asked[self._read_context] = waiting
        if ask:
            self._asks[self._read_context] = ask

    def _take(self, ready: Ready) -> None:
        if ready.log_events:
            self._heed(ready.log_events)
            if self.stopped:
                return  # Nothing of this may leave: neither what it says nor what it would write.
        roster = self._roster
        for message in ready.messages:
            host = roster[message.to_replica]
            if host:
                self._outbox.to_host(host, message)
        if ready.write is not None:
            self._commits.write(ready.write)
        for message in ready.messages_after_persist:
            host = roster[message.to_replica]
            if host:
                self._commits.hold(host, message)
        for read_state in ready.read_states:
            self._reads_ready.append((read_state.index, self._reads_asked.pop(read_state.context)))
            if read_state.context in self._asks:
                self.confirmed = self._asks.pop(read_state.context), read_state.index
        for lost in ready.reads_lost:
            self._asks.pop(lost.context, None)
            for pending in self._reads_asked.pop(lost.context):
                self._pending.fail(pending, self._not_leader())
        if ready.snapshots_wanted:
            self._snapshots_wanted.extend(ready.snapshots_wanted)

    def _heed(self, log_events: tuple[RaftLogEvent, ...]) -> None:
        self._outbox.log_events.extend(log_events)
        kinds = {type(note) for note in log_events}
        if Reconfigured in kinds:
            self._roster.reconfigured()
        if StateLost in kinds:
            self._stop(self.raft.now_us)

    def _fail_waiting(self) -> None:
        """What was appended may still commit under the next leader: its outcome is unknown.

        See docs/protocol.md, "Sessions".
        """
        appended, self._appended = self._appended, {}
        sent_again, self._sent_again = self._sent_again, {}
        for pending in (*appended.values(), *chain.from_iterable(sent_again.values())):
            error = NotLeader(leader=self.raft.leader_host, applied="unknown", shard=self.shard)
            self._pending.fail(pending, error)
        arrived, self._reads_arrived = self._reads_arrived, []
        for pending in arrived:
            self._pending.fail(pending, self._not_leader())

    # What replicas tell each other of what they applied.

    def check_hash(self, message: HashCheck, host: HostId) -> None:
        """``host`` leads, or led, and says what it applied; compared now or when this replica gets there."""
        if not 0 < message.index <= TERM_MAX:
            self.raft.refuse(f"replica {message.from_replica} tells its hash at entry {message.index}")
            return
        self._comparing.expect(message.index, message.applied_hash, host)

    def compare(self) -> None:
        """After something was applied: tell the others, if this replica leads, and compare what it was told."""
        machine, comparing = self.machine, self._comparing
        if machine.checked_index > self._told_index:
            self._told_index = machine.checked_index
            if self.raft.role is Role.LEADER:
                self._tell_hash(machine.checked_index, machine.hash_checks[machine.checked_index])
        if not comparing.expected:
            return
        difference = comparing.difference(machine.hash_checks, machine.last_applied)
        if difference is not None:
            self._outbox.log_events.append(ReplicaStopped(self.shard, *difference))
            self._stop(self.raft.now_us)

    def _tell_hash(self, index: Index, applied_hash: int) -> None:
        raft = self.raft
        for member in raft.membership.members:
            if member.replica != raft.replica:
                check = HashCheck(self.shard, raft.term, raft.replica, member.replica, index, applied_hash)
                self._outbox.to_host(member.host, check)

    def leave(self, now_us: int) -> None:
        """This replica has left its group: it is about to be removed, and nobody is to wait for it."""
        self.has_left = True
        self._stop(now_us)

    def _stop(self, now_us: int) -> None:
        """Take part in nothing any more; those who wait for an answer, or for a sign of life, are told so."""
        raft = self.raft
        contact = raft.quiescent_contact
        raft.wake(now_us)  # A leader's group rests on contacts, which would go on for it.
        if contact is not None:
            contact.left.add(self.shard)
        self.stopped = True
        self.serving = False
        self._fail_waiting()
        waiting = [each for _, several in self._reads_ready for each in several]
        waiting += [each for several in self._reads_asked.values() for each in several]
        self._reads_ready.clear()
        self._reads_asked.clear()
        for pending in waiting:
            self._pending.fail(pending, self._not_leader())

    # What applying calls.

    def steps_of(self, entry: Entry) -> list[Step]:
        return self.proposed_steps.pop((entry.term, entry.index), None) or super().steps_of(entry)

    def report_steps(self, entry: Entry, steps: list[Step], results: list[StepResult]) -> None:
        if self.raft.leading is not None:
            self.applied_steps.append((entry.index, steps, results))

    def batch_of(self, entry: Entry) -> Batch:
        pending = self._appended.get(entry.index)
        if pending is not None and pending.term == entry.term and pending.batch is not None:
            return pending.batch
        return self._codec.decode_batch(entry.encoded, HEADER_BYTES)

    def applied_batch(self, entry: Entry, result: ApplyResult) -> None:
        if entry.index not in self._appended:
            return
        pending = self._appended.pop(entry.index)
        self._answer_write(pending, pending.term, entry, result)
        if self._sent_again:
            for again in self._sent_again.pop(entry.index, ()):
                self._answer_write(again, pending.term, entry, result)

    def _answer_write(self, pending: Pending, term: Term, entry: Entry, result: ApplyResult) -> None:
        if term != entry.term:
            # Another leader's entry took this place: what was appended here will never commit in this term,
            # yet an earlier attempt of the same batch may have, so the outcome stays unknown.
            self._pending.fail(pending, NotLeader(leader=self.raft.leader_host, applied="unknown", shard=self.shard))
        elif result is Refusal.KEY_HELD:
            self.deferred.append((pending, pending.batch))
            pending.batch = None
        elif isinstance(result, Refusal):
            self._pending.fail(pending, session_error(result, self.shard))
        else:
            self._pending.answer(pending, WriteReply(pending.request.request_id, result, entry.index))


def session_error(refusal: Refusal, shard: ShardId) -> ShardraftError:
    if refusal is Refusal.SESSION_EXPIRED:
        return SessionExpired(shard=shard)
    if refusal is Refusal.SESSIONS_FULL:
        return Overloaded(
            "the shard has reached its session limit (sessions_max), and all are in use",
            retry_after_ms=1000,
            shard=shard,
        )
    assert refusal is Refusal.WINDOW_FULL
    return Overloaded("the session has too many unanswered batches", shard=shard)


def followers_of(voter: Voter, now_us: int) -> tuple[FollowerStatus, ...]:
    """The other members of the configuration, ascending by replica number; none where the shard is not led."""
    leader = voter.raft.leading
    if leader is None:
        return ()
    members = {member.replica for member in voter.raft.membership.members}
    return tuple(
        FollowerStatus(
            progress.replica,
            progress.match_index,
            max(0, now_us - leader.quiescence.heard_us(progress)) // 1000,
            progress.copying,
        )
        for progress in leader.followers
        if progress.replica in members
    )


def live_followers(voter: Voter, now_us: int) -> list[Progress]:
    """The followers that were heard within an election timeout; none where the shard is not led."""
    leader = voter.raft.leading
    if leader is None:
        return []
    silence_us_max = voter.raft.election_timeout_us_max
    return [
        progress for progress in leader.followers if now_us - leader.quiescence.heard_us(progress) <= silence_us_max
    ]


def snapshot_sources(voter: Voter, target: ReplicaId, index_min: Index, now_us: int) -> list[Progress]:
    """The members that live and are fed from the log, and so can send ``target`` a copy at ``index_min`` or later."""
    members = {member.replica for member in voter.raft.membership.members} - {target}
    return [
        progress
        for progress in live_followers(voter, now_us)
        if progress.replica in members
        and progress.state is ProgressState.REPLICATE
        and progress.match_index >= index_min
    ]


def held_by_live_followers(voter: Voter, now_us: int) -> list[Index]:
    """Up to where each follower that lives, and gets entries, holds the log."""
    return [progress.match_index for progress in live_followers(voter, now_us) if not progress.copying]
