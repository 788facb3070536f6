"""Leadership transfer (thesis 3.10), and the policy that starts a transfer automatically.

All rules rank the voters by ``Fitness``. A leader transfers to the preferred replica only if that is fit. A leader
whose own host is low on disk space transfers to the best voter whose host is not. If it refuses even deletes, any voter
that takes them will do. Each such transfer gains a rank, so the leadership cannot circle. A throttled host starts its
transfers itself (``host.throttling``).

A transfer gets three more commit times if they exceed ``election_timeout_ms``. ``TimeoutNow`` then tells the target to
campaign even though its own disk is slow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from shardraft.errors import Conflict, InvalidArgument
from shardraft.raft.messages import UNKNOWN_DELAY, TimeoutNow
from shardraft.raft.progress import Progress
from shardraft.raft.ready import TransferBegan, TransferGivenUp
from shardraft.types import NO_REPLICA, Fitness, ReplicaId, fitness_of

if TYPE_CHECKING:
    from shardraft.raft.leader import Leader

FASTER_FACTOR: Final = 3
"""A voter is clearly faster than a throttled leader if its timer delay is lower by at least this factor."""


class LeadershipTransfer:
    """Runs one leader's leadership transfers, and decides when to start one automatically.

    During a transfer the leader rejects proposals, probes the target's log, and sends TimeoutNow once the target has
    the entire log. After a timeout it abandons the transfer and accepts proposals again.
    """

    __slots__ = (
        "_began_us",
        "_checked_disk",
        "_committed_before",
        "_committed_lately",
        "_handover_us",
        "_keep",
        "_leader",
        "_lost_target",
        "_preferred_since_us",
        "_preferred_wait_us",
        "_report_round",
        "_timeout_now_sent",
        "_write_us",
        "target",
    )

    def __init__(self, leader: Leader) -> None:
        raft = leader.raft
        self._leader = leader
        self.target = NO_REPLICA
        """The target of the transfer in progress, or ``NO_REPLICA``."""
        self._began_us = 0
        self._write_us = 0
        """The longest time that a commit, or a write of this leader, has taken during or just before the transfer."""
        self._checked_disk = False
        self._lost_target = False
        self._keep = False
        self._timeout_now_sent = False
        self._committed_before = self._committed_lately = raft.commit_index
        """The commit index at the second-last heartbeat, and at the last heartbeat.

        A follower whose ``match_index`` has reached ``_committed_before`` is keeping up, and so may be a transfer
        target.
        """
        self._handover_us = raft.now_us
        """The earliest time for a transfer because of low disk space or throttling. A failure postpones it."""
        self._report_round = 1
        """The first heartbeat round whose replies are recent enough to show which followers are fit to lead."""
        self._preferred_since_us = raft.now_us
        """Since when the preferred replica has been responsive, up to date and fit to lead, without
        interruption.
        """
        self._preferred_wait_us = raft.config.preferred_after_ms * 1000

    def begin(self, replica: ReplicaId | None, keep: bool) -> None:
        """Begin a transfer to ``replica``, or to the best voter if it is None. ``keep`` is passed on in ``TimeoutNow``.

        Raises ``InvalidArgument`` if ``replica`` is not another voter. Raises ``Conflict`` if a transfer to a different
        replica is in progress, if ``replica`` is None and no other voter replied within an election timeout, or if the
        host of ``replica`` refuses writes for which this host has disk space, or is slow while better voters remain.
        """
        raft = self._leader.raft
        if replica is not None and (replica == raft.replica or replica not in raft.membership.voters):
            raise InvalidArgument(f"replica {replica} is not another voter of this group", shard=raft.shard)
        if self.target != NO_REPLICA:
            if replica in (None, self.target):
                self._keep |= keep
                return
            raise Conflict(f"the leadership is being transferred to replica {self.target}", shard=raft.shard)
        self._leader.wake()
        target = self._best() if replica is None else self._leader.progress[replica]
        if target is None:
            raise Conflict("no other voter was heard for an election timeout", shard=raft.shard)
        if replica is not None and target.lacks_space and self._fitness(target) < self._own_fitness(raft.is_slow):
            text = f"the host of replica {replica} has too little disk space to lead"
            raise Conflict(text, shard=raft.shard)
        if replica is not None and target.is_slow and self._has_better_voters():
            causes = "is throttled, has a slow disk, or still applies a backlog or admits its clients after a restart"
            text = f"host {raft.host_of(replica)} {causes}: see shardraft health, or try again later"
            raise Conflict(text, shard=raft.shard)
        self._begin(target.replica, keep)

    def _has_better_voters(self) -> bool:
        """Returns whether this leader and another voter are fit to lead, so that no drain needs a slow one.

        A planner whose reports predate a handover would otherwise undo it.
        """
        is_fit = self._own_fitness(self._leader.raft.is_slow) is Fitness.FIT
        return is_fit and any(self.is_fit(each) for each in self._active_voters())

    def _own_fitness(self, is_slow: bool) -> Fitness:
        raft = self._leader.raft
        is_leaving = self._is_leaving(raft.replica)
        return fitness_of(
            is_exhausted=raft.refuses_deletes, is_full=raft.lacks_space, is_leaving=is_leaving, is_slow=is_slow
        )

    def _fitness(self, progress: Progress) -> Fitness:
        return fitness_of(
            is_exhausted=progress.refuses_deletes,
            is_full=progress.lacks_space,
            is_leaving=self._is_leaving(progress.replica),
            is_slow=progress.is_slow,
        )

    def _is_leaving(self, replica: ReplicaId) -> bool:
        raft = self._leader.raft
        return raft.host_of(replica) in raft.preferences.leaving

    def is_fit(self, progress: Progress) -> bool:
        """Returns whether the follower's host has the highest ``Fitness``, as far as is known."""
        return self._fitness(progress) is Fitness.FIT

    def is_best_despite_slow_disk(self) -> bool:
        """Returns whether this leader outranks the other voters even if it is slow. They would transfer back to it."""
        own = self._own_fitness(True)
        return all(self._fitness(each) < own for each in self._active_voters())

    def _begin(self, replica: ReplicaId, keep: bool) -> None:
        raft = self._leader.raft
        self.target = replica
        self._keep = keep
        self._timeout_now_sent = False
        self._began_us = raft.now_us
        self._write_us, self._checked_disk, self._lost_target = self._leader.commit_us, False, False
        raft.log_event(TransferBegan(raft.shard, raft.term, replica))
        self._leader.update_change_state()
        progress = self._leader.progress[replica]
        if progress.match_index < raft.log.last_index:
            progress.probe_now()
        self.advance()

    def _best(self) -> Progress | None:
        """Return the best transfer target among the voters that replied within an election timeout, or None."""
        return max(self._active_voters(), key=self._rank, default=None)

    def _rank(self, progress: Progress) -> list[int]:
        """Return the sort key of a transfer target. A transfer to a voter that lags would time out, however fit."""
        raft = self._leader.raft
        return [
            int(self._is_eligible(progress)),
            int(self._fitness(progress)),
            int(progress.match_index >= self._committed_before),
            raft.preferences.priority_of(raft.host_of(progress.replica)),
            progress.match_index,
            int(progress.replica == raft.preferred),
            -progress.replica,
        ]

    def _active_voters(self) -> list[Progress]:
        """Return the other voters that replied within an election timeout."""
        raft = self._leader.raft
        return [
            progress
            for progress in self._leader.followers
            if progress.replica in raft.membership.voters
            and raft.now_us - progress.active_us <= raft.election_timeout_us_max
        ]

    def _is_eligible(self, progress: Progress) -> bool:
        """Returns whether the follower, as far as is known, has disk space and is keeping up with the commit index.

        Space for deletes suffices if this leader lacks that too.
        A follower that has not yet acknowledged the heartbeat round ``_report_round`` is assumed to be keeping up.
        """
        report_is_pending = progress.round < self._report_round
        has_space = not progress.lacks_space or (self._leader.raft.refuses_deletes and not progress.refuses_deletes)
        return has_space and (report_is_pending or progress.match_index >= self._committed_before)

    def advance(self) -> None:
        """Send TimeoutNow if the target has the entire log and has not been sent it yet."""
        leader = self._leader
        if self.target == NO_REPLICA or self._timeout_now_sent:
            return
        if leader.progress[self.target].match_index == leader.raft.log.last_index:
            self._timeout_now_sent = True
            self.send_timeout_now(self.target, self._keep)

    def disconnected(self, replica: ReplicaId) -> None:
        """Handle a closed connection. A target that is silent from now on is not writing its vote, but down."""
        self._lost_target |= replica == self.target

    def send_timeout_now(self, replica: ReplicaId, keep: bool = False) -> None:
        """Send TimeoutNow to ``replica``.

        The lease must end first, because the election ignores it (docs/protocol/reads.md, "Leases").
        """
        raft = self._leader.raft
        self._leader.lease.end()
        raft.send(TimeoutNow(raft.shard, raft.term, raft.replica, replica, keep, self._disks_are_slow))

    def best_for_retirement(self) -> ReplicaId:
        """Return the successor of a removed leader: the best voter with the entire log, or ``NO_REPLICA``."""
        last_index = self._leader.raft.log.last_index
        complete = [each for each in self._active_voters() if each.match_index == last_index]
        return max(complete, key=self._rank).replica if complete else NO_REPLICA

    # Periodic checks

    def on_deadline(self) -> None:
        """Abandon a transfer that has timed out, or resend TimeoutNow in case it was lost.

        If no transfer is in progress, consider starting one.
        """
        raft = self._leader.raft
        if self.target == NO_REPLICA:
            self._consider_transfer()
            return
        self._time_writes()
        if raft.now_us - self._began_us >= self._timeout_us():
            self._give_up()
        elif self._timeout_now_sent:
            self.send_timeout_now(self.target, self._keep)

    def _time_writes(self) -> None:
        """Update ``_write_us``. If the target is late, repeat a write: an idle group does not know its disks' speed."""
        leader, raft = self._leader, self._leader.raft
        self._write_us = max(self._write_us, leader.commit_us, raft.write_age_us)
        if not self._checked_disk and raft.now_us - self._began_us >= raft.election_timeout_us // 4:
            self._checked_disk = True
            raft.rewrite_hard_state()

    @property
    def _disks_are_slow(self) -> bool:
        return self._write_us > self._leader.raft.election_timeout_us

    def _timeout_us(self) -> int:
        """Return one election timeout, plus the time for the target's writes if the disks are slow.

        The target first stores the rest of the log, and then its vote. It is silent only during the second write.
        """
        raft = self._leader.raft
        is_silent = raft.now_us - self._leader.progress[self.target].active_us > raft.election_timeout_us
        if not self._disks_are_slow or self._lost_target or (is_silent and not self._timeout_now_sent):
            return raft.election_timeout_us_max
        return raft.election_timeout_us_max + 3 * self._write_us

    def _give_up(self) -> None:
        raft = self._leader.raft
        target, self.target = self.target, NO_REPLICA
        raft.log_event(TransferGivenUp(raft.shard, raft.term, target))
        self._handover_us = raft.now_us + raft.config.preferred_after_ms * 1000
        if target == raft.preferred:
            self._preferred_since_us = raft.now_us
            self._preferred_wait_us *= 2
        self._leader.update_change_state()

    @property
    def has_transfer_candidate(self) -> bool:
        """Whether an automatic transfer may become necessary, or a requested one must be refused, so that the
        followers' reports are needed.
        """
        leader, raft = self._leader, self._leader.raft
        if raft.lacks_space or raft.preferred_target != NO_REPLICA or self._follower_lacks_space():
            return True
        if raft.timer_delay_ms == UNKNOWN_DELAY:
            return False
        return leader.round == 0 or any(each.is_slow for each in leader.followers)

    def _follower_lacks_space(self) -> bool:
        lacks_space = False
        for each in self._leader.followers:
            lacks_space = lacks_space or each.lacks_space
        return lacks_space

    @property
    def quorum_lacks_space(self) -> bool:
        """Whether entries can commit only with a follower whose host is low on disk space."""
        if not self._follower_lacks_space():
            return False
        leader, raft = self._leader, self._leader.raft
        since_us = raft.now_us - raft.election_timeout_us_max
        voters = [each for each in leader.followers if each.replica in raft.membership.voters]
        active = [each for each in voters if leader.quiescence.active_us(each) >= since_us]
        with_space = len([each for each in active if not each.lacks_space])
        return with_space < len(active) and with_space < len(raft.membership.voters) // 2

    @property
    def will_transfer(self) -> bool:
        """Whether this leader, which is low on disk space, is transferring or may start a transfer to an eligible
        voter.
        """
        if self.target != NO_REPLICA:
            return True
        return self._leader.raft.now_us >= self._handover_us and any(map(self._is_eligible, self._active_voters()))

    def expire_reports(self) -> None:
        """Treat the followers' reports of disk space and slowness as outdated until they acknowledge a new round."""
        self._report_round = self._leader.round + 1

    def request_reports(self) -> None:
        """Send a round of heartbeats now, whose replies ``faster_voters`` needs."""
        leader = self._leader
        self.expire_reports()
        leader.wake()
        leader.heartbeat_timer.round_wanted = True
        leader.raft.has_ready = True

    def faster_voters(self) -> list[ReplicaId]:
        """Return the clearly faster voters that can take over now, according to their replies to ``request_reports``.

        A voter that reports no timer delay is left out. Its version would transfer the leadership back.
        """
        raft = self._leader.raft
        if self.target != NO_REPLICA or raft.now_us < self._handover_us or not raft.membership_settled:
            return []
        if self._leader.commit_us > raft.election_timeout_us:
            return []  # On slow disks, a transfer would cost locks their leases, and speed nothing up.
        return [
            each.replica
            for each in self._active_voters()
            if each.round >= self._report_round
            and self._is_eligible(each)
            and self.is_fit(each)
            and each.timer_delay_ms != UNKNOWN_DELAY
            and FASTER_FACTOR * each.timer_delay_ms <= raft.timer_delay_ms
        ]

    def _consider_transfer(self) -> None:
        """Start a transfer if this host is low on disk space or the preferred replica should lead.

        Called at each heartbeat.
        """
        raft = self._leader.raft
        self._committed_before, self._committed_lately = self._committed_lately, raft.commit_index
        if not raft.lacks_space:
            self._transfer_to_preferred()
            return
        self._preferred_since_us = raft.now_us
        best = self._best() if self.will_transfer else None
        if best is not None and best.round >= self._report_round and self._is_eligible(best):
            self._begin(best.replica, keep=False)

    def _transfer_to_preferred(self) -> None:
        """Transfer to the preferred replica once it has kept up without interruption for ``preferred_after_ms``.

        To keep up, it must reply regularly, be fit to lead, and have the entries that were committed one heartbeat
        ago. The wait doubles after each failed transfer to it.
        """
        leader, raft = self._leader, self._leader.raft
        if raft.preferred_target == NO_REPLICA:
            return
        progress = leader.progress.get(raft.preferred_target)
        follows = (
            progress is not None
            and self.is_fit(progress)
            and progress.replica in raft.membership.voters
            and raft.now_us - progress.active_us < raft.election_timeout_us
            and progress.match_index >= self._committed_before
        )
        # On slow disks, a transfer would stop writes for long enough to cost locks their leases.
        if not follows or leader.commit_us > raft.election_timeout_us:
            self._preferred_since_us = raft.now_us
        elif raft.now_us - self._preferred_since_us >= self._preferred_wait_us and raft.membership_settled:
            self._begin(raft.preferred_target, keep=False)
