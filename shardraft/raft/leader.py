"""The leader: replicates, commits by counting, proves that it still leads (sections 5.3, 5.4.2; thesis 6.2, 6.4)."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, ClassVar, Final

from shardraft.errors import Overloaded
from shardraft.raft.contact import Contact, QuiescentGroup
from shardraft.raft.entry import Entry, EntryKind, encode_entry
from shardraft.raft.membership import quorum_index
from shardraft.raft.messages import AppendEntries, AppendEntriesReply, CommitAdvance, Heartbeat, HeartbeatReply
from shardraft.raft.progress import Progress
from shardraft.raft.read_index import LeaderLease, ReadIndex
from shardraft.raft.ready import ReadState, Role
from shardraft.raft.reconfiguration import Reconfiguration
from shardraft.raft.role import RoleState
from shardraft.raft.transfer import LeadershipTransfer
from shardraft.types import NEVER_US, NO_HOST, NO_REPLICA, HostId, Index, ReplicaId

if TYPE_CHECKING:
    from shardraft.raft.core import Raft

_Batches = dict[Index, tuple[tuple[Entry, ...], int]]
"""Entries and their bytes by first index: followers that are equally far get the same tuple."""

TRANSFER_RETRY_MS: Final = 10
"""What a client whose proposal meets a handover is asked to wait; most take a few milliseconds."""


class HeartbeatTimer:
    """When a leader's group is due for a round of its own, which is what a heartbeat is (section 5.2; thesis 6.2, 6.4).

    The beat of one leader: ``due_us`` is when ``beat`` must be called, ``round_wanted`` whether a round is to leave.

    Entries serve as heartbeats, and their acknowledgements as replies. So while all followers replicate normally and
    reply, a heartbeat round is skipped. The next heartbeat is due one interval after the last message to the follower
    that has waited longest.
    """

    __slots__ = ("_leader", "_round_sent_us", "due_us", "round_wanted")

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._round_sent_us = 0
        self.due_us = NEVER_US
        self.round_wanted = False

    def beat(self) -> None:
        """It is due: want a round, unless everybody has heard of the leader since the last."""
        raft = self._leader.raft
        fed_us = self._all_fed_us()
        if raft.now_us - fed_us >= raft.heartbeat_us:
            self.round_wanted = True
        self.start(raft.now_us if self.round_wanted else fed_us)

    def start(self, since_us: int) -> None:
        """The next beat is due a heartbeat's time after ``since_us``."""
        leader = self._leader
        self.due_us = since_us + leader.raft.heartbeat_us
        leader.raft.deadline_us = min(self.due_us, leader.push.due_us)

    def round_sent(self) -> None:
        """A round leaves, whatever for."""
        self.round_wanted = False
        self._round_sent_us = self._leader.raft.now_us

    def _all_fed_us(self) -> int:
        """Since when every follower was sent something that does for a heartbeat; 0 when a round is needed.

        Entries do where they are taken as they come and answered. A read waits for a round and nothing else, a lease is
        made of rounds, changes of the membership and handovers rest on them, and answers say whose disk has room.
        """
        leader, raft = self._leader, self._leader.raft
        if leader.reads.unacknowledged:
            return self._round_sent_us  # Nothing but a round answers them, and this one may have been lost.
        if raft.lease_us or leader.change_in_progress or leader.transfer.has_transfer_candidate or not leader.followers:
            return 0
        answered_us = raft.now_us - raft.heartbeat_us
        return max(self._round_sent_us, min(progress.fed_us(answered_us) for progress in leader.followers))


class CommitPush:
    """One leader's commit index on its way to those who do not know it; ``due_us``: when it leaves alone.

    Entries carry it along, and any frame of the host may (``piggyback``), so under load no frame is sent for its sake.
    It is not answered. What is lost the next heartbeat repeats.
    """

    __slots__ = ("_leader", "awaited_index", "due_us")

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self.due_us = NEVER_US
        self.awaited_index: Index = 0
        """Up to here a follower that feeds learners holds the log. They should not wait, so it is told at once."""

    @property
    def is_pending(self) -> bool:
        """Whether somebody waits to be told."""
        return self.due_us != NEVER_US

    def soon(self) -> None:
        """Some follower is to learn the commit index, if no entries tell it within ``commit_push_ms``."""
        raft = self._leader.raft
        if self.awaited_index >= raft.commit_index:
            self.at_once()
            raft.has_ready = True
        elif not self.is_pending:
            self.due_us = raft.now_us + raft.commit_push_us
            raft.deadline_us = min(raft.deadline_us, self.due_us)

    def at_once(self) -> None:
        """It leaves with the next messages."""
        self.due_us = self._leader.raft.now_us

    def send(self) -> None:
        """Tell it to those who hold what is committed and were not told, if it is time."""
        leader, raft = self._leader, self._leader.raft
        if raft.now_us < self.due_us:
            return
        self._end()
        for progress in leader.followers:
            told = progress.unsent_commit(raft.commit_index)
            if told:
                raft.outbox.messages.append(self._advance(progress, told))

    def carried(self) -> None:
        """Entries left, and the commit index with them: perhaps nobody is left to be told."""
        if self.is_pending:
            commit_index = self._leader.raft.commit_index
            for progress in self._leader.followers:
                if progress.unsent_commit(commit_index):
                    return
            self._end()

    def piggyback(self, hosts: Container[HostId]) -> list[CommitAdvance]:
        """What may be told now to followers on ``hosts``, for whom frames leave anyway."""
        if not self.is_pending:
            return []
        leader, raft = self._leader, self._leader.raft
        untold = [progress for progress in leader.followers if progress.unsent_commit(raft.commit_index)]
        riding = [progress for progress in untold if raft.host_of(progress.replica) in hosts]
        if len(riding) == len(untold):
            self._end()
        return [self._advance(progress, progress.unsent_commit(raft.commit_index)) for progress in riding]

    def _advance(self, progress: Progress, told: Index) -> CommitAdvance:
        raft = self._leader.raft
        progress.commit_sent = told
        return CommitAdvance(raft.shard, raft.term, raft.replica, progress.replica, told)

    def _end(self) -> None:
        """Nobody is left to be told."""
        self.due_us = NEVER_US
        self._leader.raft.deadline_us = self._leader.heartbeat_timer.due_us


class Quiescence:
    """Whether one leader's group rests, and on which contacts.

    It rests when nothing is under way and every follower that lives holds everything, durably, and
    knows that it is committed. A follower that was silent for an election timeout is left out: a connection that
    opens wakes the group when it is back, and where none was closed the leader asks it now and then. Rounds between
    hosts serve the timers only, and stand for a follower only as long as it has answered a round of the group's own
    since the last rest. Reads, leases and changes of the membership always rest on rounds of the group's own.
    """

    __slots__ = ("_leader", "_left_out", "_on", "_settled_index", "_settled_round", "is_quiescent")

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._on: dict[Progress, Contact] = {}
        self._left_out: list[Progress] = []
        """Followers that may come back without anybody else noticing."""
        self._settled_index = 0
        self._settled_round = 0
        self.is_quiescent = False

    def begin(self) -> bool:
        """Rest if nothing speaks against it; asked when a round of the group's own is due."""
        raft = self._leader.raft
        if not self._is_possible() or not self._is_settled():
            return False
        on = self._live_contacts()
        if on is None:
            return False
        self._on = on
        for progress, contact in on.items():
            contact.lead(QuiescentGroup(raft.shard, raft.term, raft.replica, progress.replica), progress.active_us)
        self._left_out = [each for each in self._leader.followers if each not in on and self._is_connected(each)]
        self.is_quiescent = True
        self._wait()
        return True

    def _wait(self) -> None:
        raft = self._leader.raft
        raft.deadline_us = raft.now_us + raft.election_timeout_us_max if self._left_out else NEVER_US

    def ask_left_out(self) -> None:
        """Ask those who were left out whether they are back."""
        leader, raft = self._leader, self._leader.raft
        for progress in self._left_out:
            commit_index = min(raft.commit_index, progress.match_index)
            raft.send(Heartbeat(raft.shard, raft.term, raft.replica, progress.replica, commit_index, leader.round))
        self._wait()

    def answered(self, progress: Progress) -> None:
        """``progress`` answers while the group rests: one that was left out is back."""
        if progress not in self._on:
            self._leader.wake()

    def heard_us(self, progress: Progress) -> int:
        """When ``progress`` was heard last; while the group rests on its host, by the rounds of that."""
        contact = self._on.get(progress)
        return progress.active_us if contact is None else max(progress.active_us, contact.answered_us)

    def end(self) -> None:
        """Something happens: go on with the group's own rounds."""
        if not self.is_quiescent:
            return
        self._leader.keep_time()
        for progress in self._on:
            progress.active_us = self.heard_us(progress)
        on, self._on = self._on, {}
        self.is_quiescent = False
        for contact in on.values():
            contact.wake(self._leader.raft.shard)
        self._settled_round = self._leader.round + 1
        self._leader.heartbeat_timer.start(self._leader.raft.now_us)

    def _is_possible(self) -> bool:
        """A lease wants rounds of its own, and so does an eye on a preferred replica that lives and could lead."""
        leader, raft = self._leader, self._leader.raft
        if (
            raft.contact_of is None
            or raft.lease_us
            or leader.change_in_progress
            or leader.reads.count
            or leader.push.is_pending
        ):
            return False
        if raft.lacks_space:
            return not leader.transfer.will_transfer
        if raft.awaited == NO_REPLICA:
            return True
        preferred = leader.progress.get(raft.awaited)
        if preferred is None or preferred.lacks_space:
            return True
        return raft.now_us - preferred.active_us > raft.election_timeout_us_max

    def _is_settled(self) -> bool:
        """Whether all is committed, and a round that said so has been sent."""
        raft, last_index = self._leader.raft, self._leader.raft.log.last_index
        if raft.commit_index != last_index or raft.log.persisted_index != last_index:
            return False
        if self._settled_index != last_index:
            self._settled_index, self._settled_round = last_index, self._leader.round + 1
            return False
        return True

    def _is_connected(self, progress: Progress) -> bool:
        """Whether the connection to its host is not known to be closed."""
        raft = self._leader.raft
        assert raft.contact_of is not None
        return raft.contact_of(raft.host_of(progress.replica)).is_open

    def _live_contacts(self) -> dict[Progress, Contact] | None:
        """Each follower that lives, with its host; None while one of them may lack anything."""
        raft = self._leader.raft
        assert raft.contact_of is not None
        on = {}
        for progress in self._leader.followers:
            host = raft.host_of(progress.replica)
            if host == NO_HOST:
                return None
            if raft.now_us - self._leader.sign_of_life_us(progress) > raft.election_timeout_us_max:
                continue
            if raft.now_us - progress.active_us > 2 * raft.heartbeat_us:
                return None  # It may be dying; resting now would prolong the time until that is known.
            if progress.match_index < self._settled_index or progress.round < self._settled_round:
                return None
            on[progress] = raft.contact_of(host)
        return on


class Leader(RoleState):
    """Its fields are what only a leader has: the followers' progress, rounds, reads, and the log's time."""

    role: ClassVar[Role] = Role.LEADER
    __slots__ = (
        "_last_time_us",
        "_uncommitted_bytes",
        "_uncommitted_bytes_max",
        "change_in_progress",
        "committed_own_term",
        "followers",
        "heartbeat_timer",
        "lease",
        "progress",
        "push",
        "quiescence",
        "reads",
        "reconfiguration",
        "round",
        "transfer",
    )

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        log, now_us = raft.log, raft.now_us
        self.followers: list[Progress] = []
        self.progress: dict[ReplicaId, Progress] = {}
        self.reads = ReadIndex()
        self.round = 0
        self.heartbeat_timer = HeartbeatTimer(self)
        self.push = CommitPush(self)
        self.committed_own_term = False
        self._uncommitted_bytes = log.bytes_between(raft.commit_index + 1, log.last_index + 1)
        # The log's time goes on from the last entry at the pace of this host's clock: it never goes
        # back, and a clock that is far ahead of the former leader's expires nothing early.
        self._last_time_us = raft.last_time_us()
        raft.clock.ran(now_us, now_us)  # The election does not count.
        self.lease = LeaderLease(raft.config)
        self.transfer = LeadershipTransfer(self)
        self.quiescence = Quiescence(self)
        self.reconfiguration = Reconfiguration(self)
        self.reconfiguration.follow()
        self.update_engagement()
        self.heartbeat_timer.start(now_us)
        raft.note_caught_up(raft.commit_index)

    def update_engagement(self) -> None:
        """Look anew whether proposals are taken, and whether a step may follow from an answer or a commit."""
        is_transferring = self.transfer.target != NO_REPLICA
        takes_proposals = self.raft.is_voter and not is_transferring
        self._uncommitted_bytes_max = self.raft.config.uncommitted_bytes_max if takes_proposals else -1
        self.change_in_progress = is_transferring or self.reconfiguration.in_progress

    def hears_leader(self) -> bool:
        """A leader in office is itself the live leader (check-quorum ends its office when it is not)."""
        return True

    # Proposals

    def propose(self, kind: int, payload: bytes) -> Entry:
        """Append an entry of this term; followers get it with the next ready, one message for all of a turn.

        Raises ``Overloaded`` when ``uncommitted_bytes_max`` would be passed (an entry alone always fits), and
        while the leadership is being handed over.
        """
        if self._uncommitted_bytes + len(payload) > self._uncommitted_bytes_max:
            self._check_room()
        return self.append_entry(kind, payload)

    def _check_room(self) -> None:
        raft = self.raft
        if self._uncommitted_bytes_max < 0:
            raise Overloaded("the leadership is being transferred", retry_after_ms=TRANSFER_RETRY_MS, shard=raft.shard)
        if self._uncommitted_bytes:
            raise Overloaded(f"{self._uncommitted_bytes} bytes wait to be committed", shard=raft.shard)

    def open_term(self) -> None:
        """Append the empty entry whose commit commits everything before it (section 8; 5.4.2)."""
        self.append_entry(EntryKind.NOOP, b"")

    @property
    def time_us(self) -> int:
        """The leader's time at this moment; never below that of the last entry."""
        self.keep_time()
        return self._last_time_us + self.raft.clock.passed_us

    def keep_time(self) -> None:
        """Count what has passed since the last call, unless this process was paused."""
        raft = self.raft
        if self.quiescence.is_quiescent and not raft.clock.is_watched:
            raft.clock.ran(0, raft.now_us)  # Nothing had to wake this leader, so a long gap is no pause.
        else:
            raft.clock.sign_of_life(raft.now_us)

    def append_entry(self, kind: int, payload: bytes) -> Entry:
        """Append an entry of this term, whatever the limits say."""
        raft, log = self.raft, self.raft.log
        self.quiescence.end()
        self._last_time_us = time_us = self.time_us
        raft.clock.restart(raft.now_us)
        entry = encode_entry(raft.shard, log.last_index + 1, raft.term, kind, time_us, payload)
        log.add(entry)
        self._uncommitted_bytes += len(entry.encoded)
        return entry

    # Reads

    def read_index(self, context: int) -> None:
        """Take a linearizable read; raises ``Overloaded`` at ``read_indexes_max`` unanswered ones."""
        raft = self.raft
        if self.reads.count >= raft.config.read_indexes_max:
            raise Overloaded(f"{self.reads.count} reads wait for a round", shard=raft.shard)
        self.quiescence.end()
        if self.committed_own_term:
            self._add_read(context)
        else:
            self.reads.wait(context)

    def _add_read(self, context: int) -> None:
        raft = self.raft
        if raft.is_sole_voter or self.lease.holds(raft.now_us):
            raft.outbox.read_states.append(ReadState(context, raft.commit_index))
        else:
            self.reads.add(context, raft.commit_index)

    # The commit rule

    def count_replicas(self) -> None:
        """Commit what a majority has durably, if its term is the current one (section 5.4.2, Figure 8).

        The leader counts itself by what its own disk has finished, no more.
        """
        raft = self.raft
        matched = {progress.replica: progress.match_index for progress in self.followers}
        matched[raft.replica] = raft.log.persisted_index
        index = quorum_index(raft.membership.voters, raft.membership.voters_outgoing, matched)
        if index <= raft.commit_index or raft.log.term_at(index) != raft.term:
            return
        self._uncommitted_bytes -= raft.log.bytes_between(raft.commit_index + 1, index + 1)
        raft.commit_index = index
        raft.has_ready = True
        self.push.soon()
        if not self.committed_own_term:
            self.committed_own_term = True
            for context in self.reads.take_waiting():
                self._add_read(context)
        if self.change_in_progress:
            self.reconfiguration.advance()

    # What leaves with a ready

    def send(self) -> None:
        """Build the messages of this ready: a round if one is due, and at most one AppendEntries per follower.

        Entries carry the commit index along. Where none are sent for ``commit_push_ms``, it is sent alone.
        """
        if self.heartbeat_timer.round_wanted or self.reads.forming:
            self._send_round()
        raft = self.raft
        last_index = raft.log.last_index
        batches: _Batches = {}
        for progress in self.followers:
            if progress.wants_append(last_index):
                self._send_append(progress, batches)
        if batches:
            self.push.carried()
        self.push.send()

    def _send_round(self) -> None:
        raft = self.raft
        self.keep_time()
        self.heartbeat_timer.round_sent()
        self.round += 1
        self.reads.begin_round(self.round)
        self.lease.round_sent(self.round, raft.now_us)
        if self.change_in_progress:
            self.reconfiguration.round_sent(self.round)
        for progress in self.followers:
            commit_index = min(raft.commit_index, progress.match_index)
            raft.outbox.messages.append(
                Heartbeat(raft.shard, raft.term, raft.replica, progress.replica, commit_index, self.round)
            )
        if raft.is_sole_voter:
            self._count_rounds()  # Its own acknowledgement is all there will be.

    def _send_append(self, progress: Progress, batches: _Batches) -> None:
        raft, log = self.raft, self.raft.log
        prev_log_index = progress.next_index - 1
        prev_log_term = log.term_at(prev_log_index)
        if prev_log_term is None:
            if self.reconfiguration.has_departed(progress.replica):
                self.reconfiguration.dismiss([progress.replica])  # It needs no snapshot to learn that it left.
                return
            progress.become_snapshot()
            raft.outbox.snapshots_wanted.append(progress.replica)
            return
        entries, entry_bytes = self._entries_for(progress, batches)
        target = progress.replica
        append = AppendEntries(
            raft.shard, raft.term, raft.replica, target, prev_log_index, prev_log_term, raft.commit_index, entries
        )
        raft.outbox.messages.append(append)
        progress.sent(prev_log_index + len(entries), entry_bytes, raft.commit_index, raft.now_us)
        if progress.wants_append(log.last_index):
            raft.has_ready = True  # More than one message holds: the rest follows with the next ready.

    def _entries_for(self, progress: Progress, batches: _Batches) -> tuple[tuple[Entry, ...], int]:
        low, last_index = progress.next_index, self.raft.log.last_index
        if low > last_index or progress.window_full:
            return (), 0
        known = batches.get(low)
        if known is None:
            config = self.raft.config
            high = min(last_index + 1, low + config.append_entries_max)
            entries = self.raft.log.entries(low, high, config.append_bytes_max)
            known = batches[low] = entries, self.raft.log.bytes_between(low, low + len(entries))
        return known

    # Answers

    def count_append(self, message: AppendEntriesReply) -> None:
        """A follower matched and persisted, or refused and says where the logs can agree (section 5.3)."""
        raft = self.raft
        progress = self.progress.get(message.from_replica)
        if progress is None:
            return  # It is not a member any more.
        if message.match_index > raft.log.last_index:
            raft.refuse(f"replica {message.from_replica} acknowledges entry {message.match_index}, never sent")
            return
        if self.quiescence.is_quiescent:
            self.quiescence.answered(progress)
        progress.active_us = raft.now_us
        if not message.success:
            self.quiescence.end()
            self._back_off(progress, message)
        elif progress.acknowledged(message.match_index):
            progress.resume_from_log(raft.log.first_index)
            if message.feeds:
                self.push.awaited_index = max(self.push.awaited_index, message.match_index)
            if message.match_index > raft.commit_index:
                self.count_replicas()
            if progress.commit_sent < raft.commit_index:
                self.push.soon()
        if progress.wants_append(raft.log.last_index):
            raft.has_ready = True
        if self.change_in_progress:
            raft.has_ready = True
            self._advance(progress)

    def _back_off(self, progress: Progress, message: AppendEntriesReply) -> None:
        """The logs agree at the latest where neither term is above the other's: skip the rest at once."""
        agree_index = self.raft.log.last_index_of_term_at_most(message.conflict_term, message.conflict_index)
        progress.refused(message.match_index, min(agree_index, message.conflict_index))

    def count_round(self, message: HeartbeatReply) -> None:
        """A follower still follows: this answers the reads of every round that a quorum has acknowledged."""
        raft = self.raft
        progress = self.progress.get(message.from_replica)
        if progress is None:
            return
        if message.round > self.round:
            raft.refuse(f"replica {message.from_replica} acknowledges round {message.round}, never sent")
            return
        if self.quiescence.is_quiescent:
            self.quiescence.answered(progress)
        progress.active_us = raft.now_us
        if message.round > progress.round:
            progress.round = message.round
            progress.lacks_space = message.lacks_space
            if self.reads.unacknowledged or raft.lease_us:
                self._count_rounds()
            if self.change_in_progress:
                self._advance(progress)
        if progress.heartbeat_answered(raft.log.last_index, raft.heartbeat_us, raft.now_us):
            raft.has_ready = True

    def _advance(self, progress: Progress) -> None:
        """``progress`` answered while something is under way that may rest on it."""
        self.transfer.advance()
        self.reconfiguration.acknowledged(progress)

    def _count_rounds(self) -> None:
        """A quorum acknowledged this round and every earlier one: their reads are answered, and the lease begins."""
        raft = self.raft
        rounds = {progress.replica: progress.round for progress in self.followers}
        rounds[raft.replica] = self.round
        number = quorum_index(raft.membership.voters, raft.membership.voters_outgoing, rounds)
        self.lease.acknowledged(number)
        answered = self.reads.acknowledged(number)
        if answered:
            raft.outbox.read_states += answered
            raft.has_ready = True

    # Time and office

    def on_deadline(self) -> None:
        """The commit index is to be told, or a heartbeat is due."""
        raft = self.raft
        self.keep_time()
        if self.quiescence.is_quiescent:
            self.quiescence.ask_left_out()
            return
        raft.has_ready = True
        if raft.now_us >= self.heartbeat_timer.due_us:
            self._on_beat()

    def _on_beat(self) -> None:
        """Begin a round if it takes one; but who heard no quorum, or whose disk hangs, steps down (thesis 6.2)."""
        raft = self.raft
        if raft.now_us - self._quorum_heard_us() > raft.election_timeout_us_max:
            raft.become_follower(raft.term, NO_REPLICA, "no quorum was heard for an election timeout")
        elif raft.disk_is_stalled:
            raft.become_follower(raft.term, NO_REPLICA, "a write is not durable after an election timeout")
        elif not self.quiescence.begin():
            self.heartbeat_timer.beat()
            self.transfer.on_deadline()
            if self.change_in_progress:
                self.reconfiguration.on_deadline()

    def _quorum_heard_us(self) -> int:
        raft = self.raft
        heard = {progress.replica: self.sign_of_life_us(progress) for progress in self.followers}
        heard[raft.replica] = raft.now_us
        return quorum_index(raft.membership.voters, raft.membership.voters_outgoing, heard)

    def sign_of_life_us(self, progress: Progress) -> int:
        """When a follower was heard last, or a long message was under way on its link."""
        raft = self.raft
        if raft.contact_of is None or raft.now_us - progress.active_us <= raft.election_timeout_us:
            return progress.active_us
        host = raft.host_of(progress.replica)
        if host == NO_HOST:
            return progress.active_us
        contact = raft.contact_of(host)
        return raft.last_sign_us(progress.active_us, max(contact.sends_us, contact.receives_us))

    # The configuration

    def membership_changed(self) -> None:
        """Another configuration is in effect: whom to send to, and what a majority is (section 6).

        What that commits is counted when the entry that brought it is durable here.
        """
        self.reconfiguration.follow()
        self.lease.renew()
        self.update_engagement()
        self._count_rounds()

    def asked_for_vote(self, replica: ReplicaId) -> None:
        """A replica that left and does not know it is told so; one that hears nothing is to hear something."""
        self.wake()
        self.reconfiguration.recall(replica)

    def retire(self) -> None:
        """The configuration without this leader is committed (thesis 4.2.2): say so, let another take over, and go."""
        raft = self.raft
        self.push.at_once()
        self.send()
        successor = self.transfer.best_for_retirement()
        if successor != NO_REPLICA:
            self.transfer.tell(successor)
        raft.become_follower(raft.term, NO_REPLICA, "it left the configuration")

    def step_down(self) -> None:
        """The office ends, and with it every read that was not answered."""
        self.quiescence.end()
        self.raft.outbox.reads_lost += self.reads.lose_all()

    def wake(self) -> None:
        """End a rest with a round at once."""
        if self.quiescence.is_quiescent:
            self.quiescence.end()
            self.heartbeat_timer.round_wanted = True
            self.raft.has_ready = True

    def disconnected(self, host: HostId) -> None:
        """What was in flight to ``host`` is likely lost."""
        self.wake()
        progress = self.progress.get(self.raft.membership.replica_on(host))
        if progress is not None:
            progress.disconnected(self.raft.now_us)

    def connected(self, host: HostId) -> None:
        """Tell the replica on ``host`` at once who leads, and ask where its log ends."""
        self.wake()
        progress = self.progress.get(self.raft.membership.replica_on(host))
        if progress is not None:
            progress.connected()
            self.raft.has_ready = True

    def snapshot_finished(self, replica: ReplicaId, index: Index | None) -> None:
        """The snapshot for ``replica`` is installed at ``index``, or failed (None)."""
        progress = self.progress.get(replica)
        if progress is not None and progress.copying:
            progress.snapshot_finished(index, self.raft.log.last_index, self.raft.now_us)
            self.raft.has_ready = True
