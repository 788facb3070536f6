"""Runs the detection of throttling in a host's turns, and publishes the result to its voters, log and status."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.throttling.detector import CpuUsage, ThrottlingDetector
from shardraft.host.throttling.handover import Handover
from shardraft.host.turn import ThrottlingChanged
from shardraft.raft.messages import TIMER_DELAY_MS_MAX, UNKNOWN_DELAY
from shardraft.types import NEVER_US, Index, ShardId

POSTPONE_US_MAX: Final = 60_000_000
"""For this long after its start, a host that cannot admit its clients yet asks for no leaderships."""
BACKLOG_US_MAX: Final = 600_000_000
"""For at most this long after its start, a host that has a backlog of entries to apply asks for no leaderships."""
RECOVERED_US: Final = 30_000_000
"""That time ends once the host has caught up and leads a shard, or else this long after it has caught up."""


class ThrottlingMonitor:
    """Does nothing until the driver calls ``start``."""

    def __init__(self, context: HostContext) -> None:
        self.deadline_us = NEVER_US
        self.is_throttled = False
        self.delay_us = 0
        """The timer delay, or 0 while it is unknown."""
        self._is_admitting = False
        """Whether this host has started recently, and its time goes into the handshakes of waiting clients."""
        self._postpone_until_us: int | None = None
        self._has_backlog = False
        """Whether this host has started recently, and is at least a second behind in applying committed entries."""
        self._backlog_until_us: int | None = None
        self._commit_indexes: dict[ShardId, Index] = {}
        """Each voter's commit index at the last ``check_backlog``."""
        self._voters = context.voters
        self._outbox = context.outbox
        self._touch = context.touch
        self._handover = Handover(context)
        self._detector: ThrottlingDetector | None = None

    def start(self, read_usage: Callable[[], CpuUsage], now_us: int) -> None:
        """Start measuring. ``read_usage`` is called at most a few times per second."""
        self._detector = detector = ThrottlingDetector(read_usage, now_us)
        self.deadline_us = detector.deadline_us

    def turn(self, now_us: int) -> None:
        """Called in each turn from ``deadline_us`` on."""
        detector = self._detector
        assert detector is not None, "a monitor has no deadline before it is started"
        if detector.sample(now_us):
            self._publish(detector, now_us)
            # A host that is no longer late keeps what it still leads. Otherwise, when all hosts recover together, the
            # last one would hand its leaderships to the first.
            if detector.is_throttled and detector.is_slow:
                self._handover.begin()
            else:
                self._handover.cancel()
        self._handover.step(now_us)
        self.deadline_us = detector.deadline_us

    @property
    def declines_leadership(self) -> bool:
        """Whether this host asks leaders and the planner to give it no leaderships. It still campaigns."""
        return self.is_throttled or self._is_admitting or self._has_backlog

    def report_admission(self, is_behind: bool, now_us: int) -> bool:
        """Record whether clients wait to be admitted. Returns whether the host needs a turn.

        The driver calls this about once a second, from the start of the host.
        """
        if self._postpone_until_us is None:
            self._postpone_until_us = now_us + POSTPONE_US_MAX
        was_admitting = self._is_admitting
        self._is_admitting = is_behind and now_us < self._postpone_until_us
        if not was_admitting and not self._is_admitting:
            return False
        self._tell_voters(now_us)
        return True

    def check_backlog(self, now_us: int) -> bool:
        """Decline leaderships until the entries that were missed are applied. Returns whether the host needs a turn.

        A leader sees only that this host has stored its entries. As a leader, this host would make all calls wait for
        that backlog. The driver calls this about once a second.
        """
        if self._backlog_until_us is None:
            self._backlog_until_us = now_us + BACKLOG_US_MAX
        voters = [each for each in self._voters.values() if not each.stopped] if now_us < self._backlog_until_us else []
        had_backlog, earlier = self._has_backlog, self._commit_indexes
        self._has_backlog = any(each.machine.last_applied < earlier.get(each.shard, 0) for each in voters)
        self._commit_indexes = {each.shard: each.raft.commit_index for each in voters}
        if voters and not self._has_backlog and all(each.has_applied_backlog for each in voters):
            # The host has recovered. A load may delay it again, and each change of the flag would wake all its groups.
            leads = any(each.raft.leading is not None for each in voters)
            self._backlog_until_us = min(self._backlog_until_us, now_us + (0 if leads else RECOVERED_US))
        if not had_backlog and not self._has_backlog:
            return False
        self._tell_voters(now_us)
        return True

    def gauges(self) -> dict[str, int]:
        """Return the gauges for a status reply."""
        gauges = {"throttled": int(self.is_throttled)}
        if self.delay_us:
            gauges["process_timer_delay_us"] = self.delay_us
        return gauges

    def _publish(self, detector: ThrottlingDetector, now_us: int) -> None:
        delay_us = detector.delay_us
        self.delay_us = 0 if delay_us is None else max(1, delay_us)
        delay_ms = UNKNOWN_DELAY if delay_us is None else min(TIMER_DELAY_MS_MAX, delay_us // 1000 + 1)
        if detector.is_throttled is not self.is_throttled:
            self.is_throttled = detector.is_throttled
            self._outbox.log_events.append(ThrottlingChanged(self.is_throttled, None if delay_us is None else delay_ms))
        for voter in self._voters.values():
            voter.raft.timer_delay_ms = delay_ms
        self._tell_voters(now_us)

    def _tell_voters(self, now_us: int) -> None:
        declines = self.declines_leadership
        for voter in self._voters.values():
            if voter.raft.is_throttled is not declines:
                voter.raft.throttling_changed(declines, now_us)
                self._touch(voter)
