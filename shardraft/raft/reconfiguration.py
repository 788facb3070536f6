"""The leader's side of a membership change: it takes each step as soon as that is safe (section 6; thesis 4).

Only one change is in progress at a time. Each step waits until the previous step is committed and the leader has
committed an entry of its own term (thesis 4.1, and its correction of 2015). The log contains the entire state of a
change, so any later leader can continue it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from shardraft.errors import Conflict, ShardraftError
from shardraft.raft.entry import Entry, EntryKind
from shardraft.raft.membership import MembershipChange, begin_change, encode_membership, leave_joint, promote
from shardraft.raft.progress import Progress
from shardraft.types import NO_REPLICA, Index, Membership, ReplicaId

if TYPE_CHECKING:
    from shardraft.raft.leader import Leader


class CatchUp:
    """Decides when a staging replica has caught up enough to be promoted (thesis 4.2.1).

    Each catch-up round replicates the entries that the leader had when the round began. If a round takes at most the
    minimum election timeout, the replica lags by no more than that, so promoting it will not stall commits for long.
    """

    __slots__ = ("_began_us", "_fast", "_until_index")

    def __init__(self, last_index: Index, now_us: int) -> None:
        self._until_index = last_index
        self._began_us = now_us
        self._fast = False

    def acknowledged(self, match_index: Index, last_index: Index, now_us: int, round_us_max: int) -> None:
        """Record the replica's ``match_index``. If that completes the catch-up round, start the next."""
        if match_index >= self._until_index:
            self._fast = now_us - self._began_us <= round_us_max
            self._until_index = last_index
            self._began_us = now_us

    def done(self, match_index: Index, last_index: Index, now_us: int, round_us_max: int) -> bool:
        """Returns whether the staging replica has caught up enough to be promoted.

        It has if it has the entire log, or if neither the last nor the current catch-up round exceeded
        ``round_us_max``.
        """
        return match_index >= last_index or (self._fast and now_us - self._began_us <= round_us_max)


class Reconfiguration:
    """One leader's state for membership changes: the staging replicas, and the removed replicas that it must notify."""

    __slots__ = ("_catch_ups", "_departed", "_leader")

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._catch_ups: dict[ReplicaId, CatchUp] = {}
        self._departed: dict[ReplicaId, int] = {}
        """The removed replicas that still receive the log, so that they learn of their removal.

        Each value is the first heartbeat round that told the replica that its removal is committed, or 0 if none has.
        The replica is dropped once it acknowledges that round.
        """

    @property
    def in_progress(self) -> bool:
        """Whether a membership change has work left, so that replies and commits must be checked for its next step.

        This includes notifying removed replicas, and stepping down after this leader's own removal. It is rarely true.
        """
        raft = self._leader.raft
        return bool(self._departed) or not raft.membership_settled or not raft.is_voter

    def propose(self, change: MembershipChange) -> Entry:
        """Append the first step of ``change``, and return its entry. The later steps follow automatically.

        Raises ``InvalidArgument`` for an invalid change. Raises ``Conflict`` while another change or a leadership
        transfer is in progress, or before an entry of this term is committed.
        """
        leader, raft = self._leader, self._leader.raft
        try:
            if leader.transfer.target != NO_REPLICA or not raft.is_voter:
                raise Conflict("the leadership is being transferred")
            if not leader.committed_own_term:
                raise Conflict("the leader has not committed an entry of its own term")
            if raft.membership_index > raft.commit_index:
                raise Conflict("the last change of the membership is not committed")
            membership = begin_change(raft.membership, change, raft.config.members_max)
        except ShardraftError as error:
            error.shard = raft.shard
            raise
        return self._append(membership)

    def _append(self, membership: Membership) -> Entry:
        leader = self._leader
        entry = leader.append_entry(EntryKind.MEMBERSHIP, encode_membership(membership))
        leader.raft.has_ready = True
        leader.raft.configure(entry.index, membership)
        return entry

    # The replicas that the leader sends to

    def update_followers(self) -> None:
        """Rebuild the leader's list of followers, after its election or a configuration change.

        The list has all other members, and the removed replicas that may not know of their removal yet.
        """
        leader, raft = self._leader, self._leader.raft
        membership = raft.membership
        members = {member.replica for member in membership.members}
        former = {member.replica for each in raft.configurations.since(raft.commit_index) for member in each.members}
        for replica in sorted((former | set(leader.progress)) - members - {raft.replica}):
            self._departed.setdefault(replica, 0)
        for replica in sorted(members):
            self._departed.pop(replica, None)
        wanted = (members | set(self._departed)) - {raft.replica}
        leader.followers = [self._progress_of(replica) for replica in sorted(wanted)]
        leader.progress = {progress.replica: progress for progress in leader.followers}
        self._catch_ups = {
            replica: self._catch_ups.get(replica) or CatchUp(raft.log.last_index, raft.now_us)
            for replica in membership.staging
        }

    def _progress_of(self, replica: ReplicaId) -> Progress:
        leader, raft = self._leader, self._leader.raft
        known = leader.progress.get(replica)
        return Progress(replica, raft.log.last_index + 1, raft.config, raft.now_us) if known is None else known

    def notify_if_removed(self, replica: ReplicaId) -> None:
        """Resume replication to ``replica`` if it is a former member.

        Its pre-vote request shows that it missed its removal.
        """
        leader, raft = self._leader, self._leader.raft
        if replica not in leader.progress and raft.configurations.knows(replica):
            self._departed[replica] = 0
            leader.followers = [*leader.followers, self._progress_of(replica)]
            leader.progress = {progress.replica: progress for progress in leader.followers}
            leader.update_change_state()
            raft.has_ready = True

    def has_departed(self, replica: ReplicaId) -> bool:
        """Returns whether ``replica`` was removed, and receives the log only to learn of its removal."""
        return replica in self._departed

    def round_sent(self, number: int) -> None:
        """Record which removed replicas learn from heartbeat round ``number`` that their removal is committed.

        The leader stops sending to such a replica once it acknowledges that round.
        """
        raft = self._leader.raft
        removal_index = raft.membership_index
        if raft.commit_index < removal_index:
            return
        for replica, notice_round in self._departed.items():
            if notice_round == 0 and self._leader.progress[replica].match_index >= removal_index:
                self._departed[replica] = number

    def drop_departed(self, replicas: list[ReplicaId]) -> None:
        """Stop sending to the given removed replicas."""
        leader = self._leader
        for replica in replicas:
            del self._departed[replica]
        leader.followers = [progress for progress in leader.followers if progress.replica not in replicas]
        leader.progress = {progress.replica: progress for progress in leader.followers}
        leader.update_change_state()

    # Steps

    def acknowledged(self, progress: Progress) -> None:
        """Process a follower's reply: update its catch-up state, or drop it if it has learned of its removal.

        Then take the next step, if possible.
        """
        raft = self._leader.raft
        catch_up = self._catch_ups.get(progress.replica)
        if catch_up is not None:
            catch_up.acknowledged(progress.match_index, raft.log.last_index, raft.now_us, self._round_us_max)
        if 0 < self._departed.get(progress.replica, 0) <= progress.round:
            self.drop_departed([progress.replica])
        self.advance()

    def on_deadline(self) -> None:
        """Drop the removed replicas that were silent for an election timeout, and take the next step if possible."""
        raft, progress = self._leader.raft, self._leader.progress
        silent_us = raft.now_us - raft.election_timeout_us_max
        self.drop_departed([replica for replica in self._departed if progress[replica].active_us < silent_us])
        self.advance()

    def advance(self) -> None:
        """Take the next step, if there is one and it is safe."""
        leader, raft = self._leader, self._leader.raft
        if raft.leading is not leader:
            return  # This leader has already stepped down after its own removal.
        if not leader.committed_own_term or raft.membership_index > raft.commit_index:
            return
        if leader.transfer.target != NO_REPLICA:
            return  # Another entry would delay the transfer, whose target needs the entire log.
        membership = raft.membership
        if membership.is_joint:
            self._append(leave_joint(membership))
        elif not raft.is_voter:
            leader.retire()
        elif membership.staging and all(map(self._has_caught_up, membership.staging)):
            self._append(promote(membership))
        else:
            leader.update_change_state()

    def _has_caught_up(self, replica: ReplicaId) -> bool:
        raft, progress = self._leader.raft, self._leader.progress[replica]
        if raft.now_us - progress.active_us > raft.election_timeout_us_max:
            return False
        return self._catch_ups[replica].done(progress.match_index, raft.log.last_index, raft.now_us, self._round_us_max)

    @property
    def _round_us_max(self) -> int:
        """The longest catch-up round of a replica that keeps up. It cannot be faster than the voters' disks."""
        return max(self._leader.raft.election_timeout_us, 2 * self._leader.commit_us)
