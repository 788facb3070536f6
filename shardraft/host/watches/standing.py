"""Sends the progress reports of standing polls (docs/protocol/watches.md, "Standing polls").

Shortly before the end of each poll period, the host renews the proof of each watched shard. At the end, it computes one
age and one list of positions for all polls of the same shards. So the work for each poll is constant.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

from shardraft.host.context import HostContext
from shardraft.host.replica import Replica
from shardraft.requests import ChangesRequest, PollProgress
from shardraft.requests.standing import CUT_OFF_ALONE, limit_periods, round_period_ms
from shardraft.types import NEVER_US, Index, Revision, ShardId

TURN_REPORTS_MAX: Final = 64
"""The most progress reports in one turn, so that writes and changes do not wait for thousands of them."""
_RENEWAL_LEAD_SHARE: Final = 8
"""Proofs are requested this fraction of a poll period before the reports."""
_MILLION: Final = 1_000_000

GroupKey: TypeAlias = tuple[int, frozenset[ShardId], bool]
"""The ``age_ms_max``, the shards and the ``awaits_proof`` of a poll."""


class Positions:
    """The columns of a ``PollProgress``."""

    def __init__(self) -> None:
        self.shards: list[ShardId] = []
        self.applied_indexes: list[Index] = []
        self.revisions: list[Revision] = []

    def add(self, replica: Replica) -> None:
        self.shards.append(replica.shard)
        self.applied_indexes.append(replica.machine.last_applied)
        self.revisions.append(replica.machine.revision)


class PollGroup:
    """The standing polls of one period that have the same ``GroupKey``, and the contents of their current report."""

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.age_us_max = 1000 * key[0]
        self.shards = sorted(key[1])
        self.awaits_proof = key[2]
        self.youngest_us = 0
        """With ``awaits_proof``, the age of the youngest shard; 0 if a shard has advanced or is not served."""
        self.is_cut_off_alone = False
        self.size = 0
        self.age_us: int | None = None
        """The age of the oldest shard at ``Period.measured_us``. None if a shard has no proof within ``age_us_max``."""
        self.positions = Positions()
        self.advanced = Positions()
        """The positions that differ from those of the previous report."""


class StandingPoll:
    """The part of a held poll that its progress reports need."""

    def __init__(
        self, serial: int, connection: int, request_id: int, period: Period, group: PollGroup, now_us: int
    ) -> None:
        self.serial = serial
        self.connection = connection
        self.request_id = request_id
        self.period = period
        self.group = group
        self.arrived_us = now_us
        self.over_us = now_us
        """From this time on, the poll gets its reply instead of the next report."""
        self.is_parked = False
        """Whether the poll's last check left no change unsent, and parked all its searches."""
        self.has_positions = False
        """Whether the poll has received the group's previous report, so that it needs only ``advanced``."""

    def extend(self, periods: int, now_us: int) -> None:
        """Let the poll stand for ``periods`` from now, of which the last ends with its reply."""
        period_us = self.period.period_us
        self.over_us = now_us + period_us * (limit_periods(periods, period_us // 1000) - 1)


class Period:
    """The standing polls that have the same poll period."""

    def __init__(self, period_us: int, now_us: int) -> None:
        self.period_us = period_us
        self.polls: dict[int, StandingPoll] = {}
        self.groups: dict[GroupKey, PollGroup] = {}
        self.unreported: list[StandingPoll] = []
        """The polls that still wait for the current report."""
        self.measured_us = 0
        self.report_us = 0
        self.renew_us = 0
        self.schedule(now_us)

    def schedule(self, now_us: int) -> None:
        # Multiples of the period, so that the schedule survives a moment without polls.
        self.report_us = now_us + self.period_us - now_us % self.period_us
        self.renew_us = self.report_us - self.period_us // _RENEWAL_LEAD_SHARE


class StandingPolls:
    """Reports progress to the standing polls of a host, and decides when each must be answered instead."""

    def __init__(self, context: HostContext) -> None:
        self._replicas = context.replicas
        self._proofs = context.proofs
        self._outbox = context.outbox
        self._tree = context.tree
        self._rho_ppm = context.config.raft.rho_ppm
        self._periods: dict[int, Period] = {}
        self.deadline_us = NEVER_US
        """When ``turn`` must be called."""

    def add(self, serial: int, connection: int, request: ChangesRequest, now_us: int) -> StandingPoll:
        period_ms = round_period_ms(request.period_ms)
        period = self._periods.get(1000 * period_ms)
        if period is None or not period.polls:
            period = self._periods[1000 * period_ms] = Period(1000 * period_ms, now_us)
            self.deadline_us = min(self.deadline_us, period.renew_us)
        key = request.age_ms_max, frozenset([cursor.shard for cursor in request.cursors]), request.awaits_proof
        group = period.groups.get(key)
        if group is None:
            group = period.groups[key] = PollGroup(key)
        group.size += 1
        poll = period.polls[serial] = StandingPoll(serial, connection, request.request_id, period, group, now_us)
        poll.extend(request.stand_periods, now_us)
        return poll

    def remove(self, poll: StandingPoll) -> None:
        del poll.period.polls[poll.serial]
        poll.group.size -= 1
        if not poll.group.size:
            del poll.period.groups[poll.group.key]

    def begins_reports(self, now_us: int) -> bool:
        """Returns whether ``turn`` would read the positions of the replicas."""
        return any(now_us >= period.report_us and not period.unreported for period in self._periods.values())

    def turn(self, woken: Mapping[int, object], now_us: int) -> list[int]:
        """Renew proofs and send reports as they are due. Returns the serial numbers of the polls that stop standing.

        ``woken`` has the polls that may have an undelivered change. If ``begins_reports``, it must reflect the
        current state of every replica.
        """
        ended: list[int] = []
        self.deadline_us = NEVER_US
        for period in list(self._periods.values()):
            if not period.polls:
                del self._periods[period.period_us]
                continue
            if now_us >= period.renew_us:
                self._renew_proofs(period, now_us)
            if now_us >= period.report_us and not period.unreported:
                self._begin_reports(period, now_us)
            for _ in range(min(len(period.unreported), TURN_REPORTS_MAX)):
                poll = period.unreported.pop()
                if poll.serial in period.polls and (poll.serial in woken or not self._report(poll)):
                    ended.append(poll.serial)
            due_us = 0 if period.unreported else min(period.renew_us, period.report_us)
            self.deadline_us = min(self.deadline_us, due_us)
        return ended

    def _serving(self, shard: ShardId) -> Replica | None:
        replica = self._replicas.get(shard)
        if replica is None or not replica.serving or replica.installing or not replica.has_caught_up:
            return None
        return replica

    def _renew_proofs(self, period: Period, now_us: int) -> None:
        period.renew_us = NEVER_US
        bounds_us: dict[ShardId, int] = {}
        for group in period.groups.values():
            for shard in group.shards:
                bounds_us[shard] = min(group.age_us_max, bounds_us.get(shard, NEVER_US))
        for shard, age_us_max in bounds_us.items():
            replica = self._serving(shard)
            if replica is not None:
                # If the next proof is late, this one must still be within the bound at the next report.
                spare_us = age_us_max - period.period_us - period.period_us // _RENEWAL_LEAD_SHARE
                self._proofs.renew(replica, age_us_max, max(0, min(spare_us, period.period_us) // 2), now_us)
                replica.history.pin(replica.machine.revision, now_us)  # A watcher may resume from this report.

    def _begin_reports(self, period: Period, now_us: int) -> None:
        period.measured_us = now_us
        period.schedule(now_us)
        for group in period.groups.values():
            if group.awaits_proof:
                self._measure_youngest(group, now_us)
                group.is_cut_off_alone = self._tree.is_cut_off_alone()
            else:
                self._measure(group, now_us)
        period.unreported = list(reversed(period.polls.values()))

    def _measure(self, group: PollGroup, now_us: int) -> None:
        former = group.positions.applied_indexes
        group.age_us, group.positions, group.advanced = None, Positions(), Positions()
        oldest_us = 0
        for number, shard in enumerate(group.shards):
            replica = self._serving(shard)
            if replica is None:
                return
            age_us = self._proofs.age_us(replica, now_us)
            if age_us is None or age_us > group.age_us_max:
                return
            oldest_us = max(oldest_us, age_us)
            group.positions.add(replica)
            if number >= len(former) or former[number] != replica.machine.last_applied:
                group.advanced.add(replica)
        group.age_us = oldest_us

    def _measure_youngest(self, group: PollGroup, now_us: int) -> None:
        former = group.positions.applied_indexes
        group.youngest_us, group.positions = 0, Positions()
        youngest_us = NEVER_US
        for shard in group.shards:
            replica = self._serving(shard)
            if replica is None:
                return
            group.positions.add(replica)
            proved_us = self._proofs.age_us(replica, now_us)
            if proved_us is not None:
                youngest_us = min(youngest_us, proved_us)
        if not former or former == group.positions.applied_indexes:
            group.youngest_us = youngest_us

    def _report_without_proof(self, poll: StandingPoll) -> bool:
        # A new proof ends the wait even if it exceeds the bound, because an in-memory replica may still accept it.
        if poll.group.youngest_us <= max(poll.group.age_us_max, poll.period.measured_us - poll.arrived_us):
            return False
        progress = PollProgress(poll.request_id, CUT_OFF_ALONE if poll.group.is_cut_off_alone else 0)
        self._outbox.reply(poll.connection, progress)
        return True

    def _report(self, poll: StandingPoll) -> bool:
        """Send a progress report. Returns False if the poll must be answered instead."""
        group, measured_us = poll.group, poll.period.measured_us
        if not poll.is_parked or measured_us >= poll.over_us:
            return False
        if self._outbox.pacing.has_unsent(poll.connection):
            return False  # Reports must not pile up. After a reply, the client's next poll sets the pace.
        if group.awaits_proof:
            return self._report_without_proof(poll)
        age_us = group.age_us
        if age_us is None:
            return False
        # Count less time than has passed since the poll arrived, because this host's clock may run fast.
        age_us -= (measured_us - poll.arrived_us - 1) * (_MILLION - self._rho_ppm) // _MILLION
        listed = group.advanced if poll.has_positions else group.positions
        poll.has_positions = True
        progress = PollProgress(poll.request_id, age_us, listed.shards, listed.applied_indexes, listed.revisions)
        self._outbox.reply(poll.connection, progress)
        return True
