"""A host's timers: which deadlines have passed, and when the next one is due."""

from __future__ import annotations

import heapq
from typing import Final

from shardraft.config import RaftConfig
from shardraft.host.context import HostContext
from shardraft.host.outbox import Outbox
from shardraft.host.voter import Voter
from shardraft.raft.leader import late_us
from shardraft.types import NEVER_US, HostId, ShardId

POLL_US: Final = 2_000
"""The interval at which a busy host checks its timers. A host that has slept until a deadline checks them at once."""
DUE_VOTERS_MAX: Final = 128
"""The most voters whose timers fire in one turn. The timers of groups that woke up together are due together."""
HEARTBEAT_GROUPS_MAX: Final = 128
"""The most groups on a host that use ``heartbeat_ms``. With more groups, the interval grows in proportion.

The replicas on such a host draw their election timeouts from the upper part of the range, because a group is silent for
up to two heartbeat intervals while it becomes quiescent.
"""
DISK_PROBE_US: Final = 2_000_000
"""A host measures a slow disk again after this long without a sync.

A host reports a slow disk once its latest sync and the median of the last five exceed ``election_timeout_ms``, until
neither does. It measures while either does. A host that leads measures only while the two figures disagree, and
otherwise forgets them after a minute.
"""


def heartbeat_us_for(groups: int, config: RaftConfig) -> int:
    """Return the heartbeat interval for each of a host's ``groups``: at most a third of the election timeout.

    A thousand groups that are not quiescent would keep a core busy with heartbeats, and a host that answers them late
    keeps its groups from becoming quiescent.
    """
    configured_us = 1000 * config.heartbeat_ms
    if groups <= HEARTBEAT_GROUPS_MAX:
        return configured_us
    return min(configured_us * groups // HEARTBEAT_GROUPS_MAX, 1000 * config.election_timeout_ms // 3)


class Deadlines:
    """A heap of the deadlines of a host's voters, which is updated lazily.

    When a deadline moves later, as a follower's does with every message, its heap item is corrected only once it
    reaches the top. A deadline that moves earlier needs ``arm``. So every change of ``Voter.deadline_us`` must be
    followed by a turn of that voter, which ends with ``arm``.
    """

    __slots__ = ("_armed_us", "_heap", "_voters")

    def __init__(self, voters: dict[ShardId, Voter]) -> None:
        self._voters = voters
        """The host's dictionary of voters, not a copy.

        A removed voter's heap item is dropped when it reaches the top.
        """
        self._heap: list[tuple[int, ShardId]] = []
        self._armed_us: dict[ShardId, int] = {}
        """By shard, the time of its valid heap item. Other items of that shard are stale."""

    def arm(self, voter: Voter) -> None:
        """Schedule the deadline of ``voter`` at the end of its turn, unless it has an earlier heap item already."""
        shard, deadline_us = voter.shard, voter.deadline_us
        armed_us = self._armed_us.get(shard)
        if armed_us is None or deadline_us < armed_us:
            self._push(shard, deadline_us)

    @property
    def deadline_us(self) -> int | None:
        """The earliest deadline of any voter, or None if there are no voters."""
        heap = self._heap
        while heap:
            armed_us, shard = heap[0]
            deadline_us = self._deadline_of(shard, armed_us)
            if deadline_us is not None and deadline_us <= armed_us:
                return armed_us
            self._move_first(deadline_us)
        return None

    def take_due(self, now_us: int) -> list[Voter]:
        """Remove and return up to ``DUE_VOTERS_MAX`` voters whose deadline has passed, earliest first.

        Each voter's turn calls ``arm`` again.
        """
        if not self._heap or self._heap[0][0] > now_us:
            return []  # A heap item is never later than its voter's actual deadline.
        due: list[Voter] = []
        while len(due) < DUE_VOTERS_MAX and (deadline_us := self.deadline_us) is not None and deadline_us <= now_us:
            shard = heapq.heappop(self._heap)[1]
            del self._armed_us[shard]
            due.append(self._voters[shard])
        return due

    def _deadline_of(self, shard: ShardId, armed_us: int) -> int | None:
        """Return the actual deadline for a heap item, or None if the item is stale or its voter was removed."""
        if self._armed_us.get(shard) != armed_us:
            return None
        voter = self._voters.get(shard)
        if voter is None:
            del self._armed_us[shard]
            return None
        return voter.deadline_us

    def _move_first(self, deadline_us: int | None) -> None:
        shard = heapq.heappop(self._heap)[1]
        if deadline_us is not None:
            self._push(shard, deadline_us)

    def _push(self, shard: ShardId, deadline_us: int) -> None:
        self._armed_us[shard] = deadline_us
        heapq.heappush(self._heap, (deadline_us, shard))


class Piggybacking:
    """Piggybacks commit indexes on frames that are sent to a follower's host anyway.

    A frame costs its receiver a wake-up and a turn, far more than processing its contents. So a new commit index waits
    up to ``commit_push_ms`` for entries of its own group (``raft.leader``). Meanwhile it joins any other frame to that
    host, such as an acknowledgement or entries of another group.
    """

    __slots__ = ("_outbox", "_released_to", "_voters")

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._voters: dict[ShardId, Voter] = {}
        """The leaders with an unsent commit index. All wait equally long, so insertion order is deadline order."""
        self._released_to: set[HostId] = set()
        """The hosts to which ``Host.finish_turn`` has released messages since the last turn."""

    def turn_of(self, voter: Voter) -> None:
        """Track whether ``voter`` has an unsent commit index. Called in each turn of the voter."""
        if voter.commit_push_us != NEVER_US:
            self._voters[voter.shard] = voter
        elif self._voters:
            self._voters.pop(voter.shard, None)

    @property
    def deadline_us(self) -> int | None:
        """When the first leader must send its commit index in a frame of its own, or None if no leader is waiting."""
        for voter in self._voters.values():
            if voter.commit_push_us != NEVER_US:
                return voter.commit_push_us
        return None

    def take_due(self, now_us: int) -> list[Voter]:
        """Return the leaders whose commit index may wait no longer. Each sends it in its next ``tick``."""
        due: list[Voter] = []
        for voter in self._voters.values():
            if voter.commit_push_us <= now_us:
                due.append(voter)
            elif voter.commit_push_us != NEVER_US:
                break
        return due

    def released(self) -> None:
        """Record the hosts that have messages in the outbox after a log sync.

        Those messages are sent in the next turn's frames, so ``turn`` can add commit indexes to the same frames.
        """
        for host in self._outbox.peer_messages:
            self._released_to.add(host)

    def turn(self) -> None:
        """Add the unsent commit indexes to this turn's frames. Called after the other peer messages are collected."""
        if self._voters and (self._released_to or self._outbox.peer_messages):
            hosts = self._released_to.union(self._outbox.peer_messages)
            self._voters = {shard: voter for shard, voter in self._voters.items() if voter.push_commit(hosts)}
        if self._released_to:
            self._released_to.clear()


class DiskWatch:
    """Tells every voter when the host's oldest log batch is late, and whether its disk is too slow to lead.

    A group sees only its own writes. So an idle group would keep its leader on a stalled disk until the next client
    write, and would then lose another election timeout (docs/protocol/raft.md, "Slow disks"; hashicorp/raft#503).
    """

    def __init__(self, context: HostContext) -> None:
        self._commits = context.commits
        self._voters = context.voters
        self._late_us = late_us(2000 * context.config.raft.election_timeout_ms)
        self._touch = context.touch
        self._reported_us = NEVER_US
        """When the batch that the voters know to be late began, or ``NEVER_US``."""
        self._sync_times = context.sync_times
        self._slow_us = 1000 * context.config.raft.election_timeout_ms
        self._is_slow = False
        self._review_us = 0
        """When ``_is_slow`` is next updated. It needs no timer, because a host with peers has regular turns."""

    @property
    def deadline_us(self) -> int | None:
        """When ``tick`` has something to report, or None."""
        begun_us = self._commits.oldest_begun_us
        if self._reported_us != NEVER_US:
            return None if begun_us == self._reported_us else 0
        return None if begun_us is None else begun_us + self._late_us + 1

    def tick(self, now_us: int) -> None:
        """Notify every voter when a batch becomes late, and when it is durable."""
        if now_us >= self._review_us:
            self._review_speed(now_us)
        begun_us = self._commits.oldest_begun_us
        late_begun_us = NEVER_US if begun_us is None or now_us - begun_us <= self._late_us else begun_us
        if late_begun_us == self._reported_us:
            return
        self._reported_us = late_begun_us
        for voter in self._voters.values():
            voter.raft.host_write_is_late(late_begun_us, now_us)
            if voter.raft.has_ready:
                self._touch(voter)

    def _review_speed(self, now_us: int) -> None:
        self._review_us = now_us + self._slow_us
        was_slow = self._is_slow
        seems_slow = self._sync_times.exceed(self._slow_us, now_us)
        # A change wakes all groups, so a single slow sync causes only a probe.
        self._is_slow = seems_slow and (was_slow or self._sync_times.agree_on(self._slow_us))
        if not was_slow and not seems_slow:
            return
        voters = [voter for voter in self._voters.values() if not voter.stopped]
        for voter in voters:
            if voter.raft.has_slow_disk is not self._is_slow:
                voter.raft.disk_speed_changed(self._is_slow, now_us)
                self._touch(voter)
        if seems_slow and self._commits.oldest_begun_us is None and self._sync_times.idle_us(now_us) >= DISK_PROBE_US:
            self._probe(voters, now_us)

    def _probe(self, voters: list[Voter], now_us: int) -> None:
        """Repeat a write. Otherwise an idle host would learn its disk's speed only by leading again."""
        # A late write makes idle leaders append entries, so a host that leads only confirms a change of speed.
        if any(voter.raft.leading is not None for voter in voters) and self._sync_times.agree_on(self._slow_us):
            return
        for voter in voters:
            if not voter.installing:
                voter.raft.advance(now_us)
                voter.raft.rewrite_hard_state()
                self._touch(voter)
                return


class Timing:
    """Combines the timers of a host's parts.

    Checking them all is a large part of a small turn, so most turns skip it.
    """

    def __init__(
        self, context: HostContext, deadlines: Deadlines, piggybacking: Piggybacking, disk_watch: DiskWatch
    ) -> None:
        self._deadlines = deadlines
        self._piggybacking = piggybacking
        self._disk_watch = disk_watch
        self._commits = context.commits
        self._rounds = context.rounds
        self._pending = context.pending
        self._flusher = context.flusher
        self._snapshots = context.snapshots
        self._tree = context.tree
        self._touch = context.touch
        self._voters = context.voters
        self._config = context.config.raft
        self._groups = 0
        """The number of voters when their heartbeat interval was last set."""
        self._due_us = NEVER_US
        """The last result of ``next_deadline_us``."""
        self._polled_us = -POLL_US

    def next_deadline_us(self) -> int:
        """Return the earliest deadline of all parts, or ``NEVER_US`` if there is none."""
        earliest_us = NEVER_US
        for deadline_us in (
            self._deadlines.deadline_us,
            self._piggybacking.deadline_us,
            self._disk_watch.deadline_us,
            self._commits.deadline_us,
            self._rounds.deadline_us,
            self._pending.deadline_us,
            self._flusher.deadline_us,
            self._snapshots.deadline_us,
            self._tree.deadline_us,
        ):
            if deadline_us is not None and deadline_us < earliest_us:
                earliest_us = deadline_us
        self._due_us = earliest_us
        return earliest_us

    def turn(self, now_us: int) -> None:
        """Fire the due timers at the start of a turn, if the known deadline or ``POLL_US`` has passed."""
        if now_us < self._due_us and now_us - self._polled_us < POLL_US:
            return
        self._polled_us = now_us
        if len(self._voters) != self._groups:
            self._groups = len(self._voters)
            heartbeat_us = heartbeat_us_for(self._groups, self._config)
            for voter in self._voters.values():
                voter.raft.use_heartbeat_interval(heartbeat_us)
        self._rounds.tick(now_us)
        self._disk_watch.tick(now_us)
        for voter in self._deadlines.take_due(now_us) + self._piggybacking.take_due(now_us):
            voter.tick(now_us)
            self._touch(voter)
        self._pending.expire(now_us)
