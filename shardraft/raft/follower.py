"""The follower: appends the leader's entries, votes, and starts an election on a timeout (sections 5.2, 5.3)."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

from shardraft.raft.contact import Contact, QuiescentGroup
from shardraft.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    CommitAdvance,
    Heartbeat,
    HeartbeatReply,
    TimeoutNow,
)
from shardraft.raft.ready import BecameFollower, Role, StateLost, Truncated
from shardraft.raft.role import RoleState
from shardraft.types import NEVER_US, NO_HOST, NO_REPLICA, Index, ReplicaId

if TYPE_CHECKING:
    from shardraft.raft.core import Raft

STALLED_YIELD_TIMEOUTS: Final = 2
"""For this many election timeouts without a leader, a replica whose disk is stalled leaves the election to others."""


class Follower(RoleState):
    """The follower role. Its state is the election timer and the liveness of the leader."""

    role: ClassVar[Role] = Role.FOLLOWER
    __slots__ = ("_connected", "_election_us", "_hint_us", "_leader_active_us", "_timeout_us")

    def __init__(self, raft: Raft) -> None:
        super().__init__(raft)
        self._timeout_us = raft.draw_election_timeout_us()
        self._leader_active_us = raft.now_us
        """When the leader's last message or host-level round arrived. Initially, when this role began."""
        self._connected = True
        """Whether the connection to the leader is believed to be open."""
        self._hint_us: int | None = None
        """When to start a pre-vote before the election timeout, because the leader seems to have failed; otherwise
        None.
        """
        self._election_us = 0
        """When the election timer expires. ``NEVER_US`` for a replica that is not electable."""
        self.restart_timer()

    # The election timer

    def restart_timer(self) -> None:
        """Restart the election timer and cancel any early pre-vote. A replica that is not electable gets no timer."""
        self._hint_us = None
        self._start_timer(self.raft.now_us)
        self.raft.deadline_us = self._election_us

    def redraw_timeout(self) -> None:
        """Draw a new election timeout, which applies when the timer next starts."""
        self._timeout_us = self.raft.draw_election_timeout_us()

    def _start_timer(self, active_us: int) -> None:
        raft = self.raft
        self._election_us = active_us + self._timeout_us if raft.is_voter or raft.is_electable() else NEVER_US

    def on_deadline(self) -> None:
        """Start a pre-vote if the election timer has expired or an early pre-vote is due, and campaigning is
        allowed.
        """
        raft = self.raft
        self._update_from_contact()
        hint = self._hint_us is not None and raft.now_us < self._election_us
        if raft.quiescent_contact is not None and not hint and raft.now_us < self._election_us:
            raft.deadline_us = NEVER_US  # The leader's host is active. ``contact_silent`` sets the deadline again.
            return
        if not hint and self._wait_for_long_message():
            return
        if raft.lease_blocks_votes:
            # A campaign includes a vote for oneself, so it must wait until the leader's lease has expired.
            raft.deadline_us = raft.no_vote_until_us
        elif raft.may_campaign() and not self._waits_for_disk():
            raft.become_pre_candidate(hint=hint)
        else:
            self.restart_timer()

    def _waits_for_disk(self) -> bool:
        """Returns whether a vote is still being written, or the disk is stalled and other voters may be faster."""
        raft = self.raft
        if raft.voted_for != NO_REPLICA and not raft.vote_is_persisted:
            return True
        others_had_time = raft.now_us - self._leader_active_us > STALLED_YIELD_TIMEOUTS * raft.election_timeout_us_max
        return raft.disk_is_stalled and not others_had_time and not raft.is_sole_voter

    def _wait_for_long_message(self) -> bool:
        """Extend the election timer while a long message from the leader's host delays its heartbeats.

        The timer then runs from the arrival of that message's latest part. Returns whether it was extended.
        """
        election_us = self._leader_alive_us() + self._timeout_us
        if election_us <= max(self.raft.now_us, self._leader_active_us + self._timeout_us):
            return False
        self._election_us = self.raft.deadline_us = election_us
        return True

    def _leader_alive_us(self) -> int:
        """Return when the leader was last active, including progress of a long message from its host."""
        raft, host = self.raft, self.raft.leader_host
        if raft.contact_of is None or host == NO_HOST:
            return self._leader_active_us
        return raft.last_alive_us(self._leader_active_us, raft.contact_of(host).peer_sending_us)

    def start_early(self, deadline_us: int) -> None:
        """Set the first election deadline to ``deadline_us``, so that this replica campaigns before the others."""
        self._election_us = self.raft.deadline_us = deadline_us

    def membership_changed(self) -> None:
        """Restart the election timer, because this replica may have gained or lost its vote."""
        self.restart_timer()

    def has_live_leader(self) -> bool:
        """Returns whether the leader was active within the minimum election timeout and its connection is open."""
        raft = self.raft
        self._update_from_contact()
        recent = raft.now_us - self._leader_alive_us() < raft.election_timeout_us
        return raft.leader != NO_REPLICA and self._connected and recent

    def leader_disconnected(self) -> None:
        """Record that the connection to the leader has closed, and schedule a pre-vote before the election timeout."""
        self._update_from_contact()
        self._connected = False
        self.start_early_pre_vote(NO_REPLICA)

    def start_early_pre_vote(self, voter: ReplicaId) -> None:
        """Schedule a pre-vote before the election timeout, unless one is already scheduled.

        A random delay keeps the voters from all starting at once.
        """
        raft = self.raft
        if raft.is_voter and self._hint_us is None:
            self._hint_us = raft.now_us + raft.random.randrange(raft.config.pre_vote_hint_ms_max * 1000 + 1)
            raft.deadline_us = min(self._election_us, self._hint_us)

    def leader_connected(self) -> None:
        """Record that the connection to the leader is open again, and cancel the pre-vote that its closing
        scheduled.
        """
        self._update_from_contact()
        self._connected = True
        self._hint_us = None
        self.raft.deadline_us = self._election_us

    def granted_vote(self) -> None:
        """Restart the election timer, to give the candidate time to win."""
        self.restart_timer()

    def granted_pre_vote(self) -> None:
        """Cancel this replica's own scheduled pre-vote, which would compete with the one that it has just granted."""
        self._update_from_contact()
        self._hint_us = None
        self.raft.deadline_us = self._election_us

    # Quiescence

    def quiesce_on(self, contact: Contact, group: QuiescentGroup) -> bool:
        """Rely on the rounds of the leader's host instead of the group's heartbeats. Returns False if that is not
        allowed.

        ``group`` must name this replica and its current term and leader. The term must be durable, and no snapshot
        install may be in progress.
        """
        raft = self.raft
        follows = (group.term, group.from_replica, group.to_replica) == (raft.term, raft.leader, raft.replica)
        if not follows or not raft.term_is_persisted or raft.restoring is not None:
            return False
        raft.quiescent_contact = contact
        # The leader makes a follower quiescent only once it has the entire log.
        raft.record_caught_up(raft.log.last_index)
        raft.clock.record_activity(raft.now_us)
        self._leader_active_us = raft.now_us
        self._connected = True
        self.restart_timer()
        raft.deadline_us = NEVER_US
        return True

    def wake(self) -> None:
        """End quiescence and resume the election timer, because the leader sends the group's own heartbeats again."""
        if self.raft.quiescent_contact is not None:
            self.contact_silent()
            self.raft.quiescent_contact = None

    def contact_silent(self) -> None:
        """Resume a quiescent follower's election timer, measured from the last activity of the leader's host."""
        self._update_from_contact()
        if self.raft.quiescent_contact is not None and self._hint_us is None:
            self.raft.deadline_us = self._election_us

    def _update_from_contact(self) -> None:
        """Update the election timer and the log's time from the host-level rounds that arrived during quiescence."""
        contact = self.raft.quiescent_contact
        if contact is not None and contact.active_us > self._leader_active_us:
            self.raft.clock.add_interval(contact.active_since_us, contact.active_us)
            self._leader_active_us = contact.active_us
            self._connected = True
            self._hint_us = None
            self._start_timer(self._leader_active_us)

    def accept_leader(self, sender: ReplicaId) -> bool:
        """Record a message from ``sender`` as the leader of the current term, and restart the election timer.

        Returns False, and logs ``Refused``, if another replica is known to lead this term.
        """
        raft = self.raft
        if raft.leader != sender:
            if raft.leader != NO_REPLICA:
                raft.refuse(f"replica {sender} claims term {raft.term}, which replica {raft.leader} leads")
                return False
            raft.leader = sender
            raft.votes = {}
            raft.keeps_leadership = False
            raft.log_event(BecameFollower(raft.shard, raft.term, sender, "heard from the leader"))
        self._update_from_contact()  # The first message after quiescence overtakes the round that wakes the group.
        raft.clock.record_activity(raft.now_us)
        self._leader_active_us = raft.now_us
        self._connected = True
        self.restart_timer()
        return True

    # Messages

    def append_entries(self, message: AppendEntries) -> None:
        """Append the entries if the log matches at ``prev_log_index``, and update the commit index (section 5.3).

        Otherwise reject them. The acknowledgement is built here, with the term in which the entries were accepted, and
        is sent once they are durable. Later changes to the log or the term do not alter it.
        """
        if not self.accept_leader(message.from_replica):
            return
        raft = self.raft
        if raft.restoring is not None:
            return  # A snapshot is about to replace the log. The leader resends unacknowledged entries.
        log = raft.log
        prev_log_index = message.prev_log_index
        entries = message.entries
        if prev_log_index == log.last_index and message.prev_log_term == log.last_term:
            if entries:
                raft.append(entries)
        elif prev_log_index > raft.commit_index and log.term_at(prev_log_index) != message.prev_log_term:
            self._refuse_entries(message)
            return
        elif not self._merge(message):
            return
        last_new_index = prev_log_index + len(entries)
        commit_index = min(message.leader_commit, last_new_index)
        if commit_index > raft.commit_index:
            raft.commit_index = commit_index
        # Committed entries match the leader's log (section 5.4), so acknowledge them even if this message ends earlier.
        match_index = max(last_new_index, raft.commit_index)
        raft.acknowledge(message.from_replica, match_index)
        if raft.lacks_space:  # Only this reply can say so, and a busy leader sends no heartbeats.
            raft.send_after_term_persist(HeartbeatReply(raft.shard, raft.term, raft.replica, raft.leader, 0, True))
        if not raft.caught_up_term and match_index >= message.leader_commit:
            raft.record_caught_up(message.leader_commit)

    def _refuse_entries(self, message: AppendEntries) -> None:
        """Reject the entries, with a conflict index and term that let the leader skip entire terms (end of section
        5.3).
        """
        raft = self.raft
        prev_log_index = message.prev_log_index
        conflict_index = raft.log.last_index_of_term_at_most(message.prev_log_term, prev_log_index)
        conflict_term = raft.log.term_at(conflict_index) or 0
        raft.send_after_persist(
            AppendEntriesReply(
                raft.shard,
                raft.term,
                raft.replica,
                message.from_replica,
                False,
                prev_log_index,
                conflict_index,
                conflict_term,
            )
        )

    def _merge(self, message: AppendEntries) -> bool:
        """Merge entries that overlap the log: skip those already present, and overwrite the log from the first
        conflict.

        Returns False, and logs ``Refused``, if the message contradicts a committed entry. No correct leader sends such
        a message.
        """
        raft = self.raft
        log = raft.log
        own_term = log.term_at(message.prev_log_index)
        if own_term is not None and own_term != message.prev_log_term:
            self._refuse_disagreement(message.prev_log_index, message.from_replica)
            return False
        for position, entry in enumerate(message.entries):
            own_term = log.term_at(entry.index)
            if own_term == entry.term:
                continue
            if entry.index < log.first_index:
                if own_term is None:
                    continue
                self._refuse_disagreement(entry.index, message.from_replica)
                return False
            if own_term is not None and not self._truncate_from(entry.index, message.from_replica):
                return False
            raft.append(message.entries[position:])
            return True
        return True

    def _refuse_disagreement(self, index: Index, sender: ReplicaId) -> None:
        self.raft.refuse(f"replica {sender} disagrees about committed entry {index}")

    def _truncate_from(self, index: Index, sender: ReplicaId) -> bool:
        raft = self.raft
        if index <= raft.commit_index:
            raft.refuse(f"replica {sender} would overwrite committed entry {index}")
            return False
        raft.log_event(Truncated(raft.shard, raft.term, index))
        raft.truncate_from(index)
        return True

    def commit_advance(self, message: CommitAdvance) -> None:
        """Update the commit index from the leader's notification."""
        self._learn_commit(message)

    def _learn_commit(self, message: CommitAdvance | Heartbeat) -> bool:
        """Update the commit index from a heartbeat or a commit notification, and check for lost state.

        Returns False if the sender is not the leader, or if this replica has lost state.

        The leader caps the index at what this replica acknowledged in this term. Those entries were durable before they
        were acknowledged, and committed entries are never truncated. So however old the message is, an index beyond the
        log, or in a term without an acknowledgement, proves that the disk lost data. A vote may have been lost too.
        """
        raft = self.raft
        if not self.accept_leader(message.from_replica):
            return False
        index, last_index = message.commit_index, raft.log.last_index
        if index > last_index or (index and raft.acknowledged_term < raft.term):
            raft.log_event(StateLost(raft.shard, raft.term, index, last_index))
            return False
        if message.commit_index > raft.commit_index:
            raft.commit_index = message.commit_index
        return True

    def heartbeat(self, message: Heartbeat) -> None:
        """Update the commit index, and acknowledge the leader's round.

        The reply asserts that this replica is in the current term, so it is sent only once the term is durable. With
        leases on, the replica then grants no vote for ``lease_ms``.
        """
        raft = self.raft
        if not self._learn_commit(message):
            return
        if raft.commit_index < raft.log.last_index:
            raft.clock.limit_to_pause()
        if raft.lease_us:
            raft.no_vote_until_us = raft.now_us + raft.lease_us
        raft.send_after_term_persist(
            HeartbeatReply(
                raft.shard,
                raft.term,
                raft.replica,
                message.from_replica,
                message.round,
                raft.lacks_space,
                raft.is_slow,
                raft.timer_delay_ms,
                raft.refuses_deletes,
            )
        )

    def timeout_now(self, message: TimeoutNow) -> None:
        """Campaign immediately, without a pre-vote, as the target of a leadership transfer (thesis 3.10).

        A replica whose disk is stalled does so only if the other disks are slow too.
        """
        raft = self.raft
        if not self.accept_leader(message.from_replica) or not raft.may_campaign():
            return
        if message.disks_are_slow or not raft.disk_is_stalled:
            raft.keeps_leadership = message.keep
            raft.become_candidate(transfer=True)
