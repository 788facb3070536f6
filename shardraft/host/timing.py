"""What time alone brings about in a host: whose deadline has passed, and when the next one will."""

from __future__ import annotations

import heapq
from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.outbox import Outbox
from shardraft.host.voter import Voter
from shardraft.types import NEVER_US, HostId, ShardId

POLL_US: Final = 2_000
"""So often a host that takes turn after turn looks whose time has come; one that slept until then does at once."""


class Deadlines:
    """The deadlines of a host's voters, corrected lazily.

    A deadline that moves later, as a follower's does with every message, leaves its place in the heap as
    it is; only when it comes up is it looked at again. One that moves earlier is told by ``arm``, so every
    change of ``Voter.deadline_us`` is followed by a turn of that voter, which ends with it. ``voters`` is
    the host's own table; one that has left it is forgotten when its place comes up.
    """

    __slots__ = ("_armed_us", "_heap", "_voters")

    def __init__(self, voters: dict[ShardId, Voter]) -> None:
        self._voters = voters
        self._heap: list[tuple[int, ShardId]] = []
        self._armed_us: dict[ShardId, int] = {}

    def arm(self, voter: Voter) -> None:
        """The turn of ``voter`` is over: remember its deadline unless its place comes up earlier anyway."""
        shard, deadline_us = voter.shard, voter.deadline_us
        armed_us = self._armed_us.get(shard)
        if armed_us is None or deadline_us < armed_us:
            self._place(shard, deadline_us)

    @property
    def deadline_us(self) -> int | None:
        """The earliest deadline of all; None when there are no voters."""
        heap = self._heap
        while heap:
            armed_us, shard = heap[0]
            deadline_us = self._deadline_of(shard, armed_us)
            if deadline_us is not None and deadline_us <= armed_us:
                return armed_us
            self._move_first(deadline_us)
        return None

    def take_due(self, now_us: int) -> list[Voter]:
        """Every voter whose deadline has passed, earliest first; each is armed again when its turn ends."""
        if not self._heap or self._heap[0][0] > now_us:
            return []  # A place is never later than the deadline that it stands for.
        due: list[Voter] = []
        while (deadline_us := self.deadline_us) is not None and deadline_us <= now_us:
            shard = heapq.heappop(self._heap)[1]
            del self._armed_us[shard]
            due.append(self._voters[shard])
        return due

    def _deadline_of(self, shard: ShardId, armed_us: int) -> int | None:
        """The deadline that a place stands for; None for a place that another one of its voter replaced."""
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
            self._place(shard, deadline_us)

    def _place(self, shard: ShardId, deadline_us: int) -> None:
        self._armed_us[shard] = deadline_us
        heapq.heappush(self._heap, (deadline_us, shard))


class Piggybacking:
    """Piggybacks commit indexes on frames that already go to a follower's host.

    A frame costs its receiver a wake-up and a turn, many times what is in it. So a leader's commit index waits up to
    ``commit_push_ms`` for entries of its own group (``raft.leader``), and meanwhile takes any frame that passes: an
    acknowledgement, or entries of another group.

    All leaders wait equally long, so their deadlines come in the order in which they began and need no heap.
    """

    __slots__ = ("_outbox", "_released_to", "_voters")

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._voters: dict[ShardId, Voter] = {}
        self._released_to: set[HostId] = set()

    def turn_of(self, voter: Voter) -> None:
        """``voter`` has taken its turn."""
        if voter.tell_us != NEVER_US:
            self._voters[voter.shard] = voter
        elif self._voters:
            self._voters.pop(voter.shard, None)

    @property
    def deadline_us(self) -> int | None:
        """When the first of them is to tell it in a frame of its own."""
        for voter in self._voters.values():
            if voter.tell_us != NEVER_US:
                return voter.tell_us
        return None

    def take_due(self, now_us: int) -> list[Voter]:
        """Those whose time has come; each tells it when it is ticked."""
        due: list[Voter] = []
        for voter in self._voters.values():
            if voter.tell_us <= now_us:
                due.append(voter)
            elif voter.tell_us != NEVER_US:
                break
        return due

    def released(self) -> None:
        """A commit released what the outbox holds: it leaves in the frames of the next turn."""
        self._released_to.update(self._outbox.peer_messages)

    def turn(self) -> None:
        """All that leaves in this turn is known but this."""
        if self._voters:
            hosts = self._released_to.union(self._outbox.peer_messages)
            if hosts:
                self._voters = {shard: voter for shard, voter in self._voters.items() if voter.tell_commit(hosts)}
        if self._released_to:
            self._released_to.clear()


class DiskWatch:
    """Whether the oldest log commit of the host is not durable after an election timeout.

    A group knows of its own writes only. One that is idle would go on leading on a disk that takes nothing
    any more, until a client's write finds out, and would then lose another election timeout
    (docs/protocol.md, "Stalled disks"; hashicorp/raft#503). ``stalled`` is false again when that commit is
    durable, however long it took.
    """

    __slots__ = ("_commits", "_stall_us_max", "_touch", "_voters", "stalled")

    def __init__(self, context: HostContext) -> None:
        self._commits = context.commits
        self._voters = context.voters
        self._stall_us_max = 2000 * context.config.raft.election_timeout_ms
        self._touch = context.touch
        self.stalled = False

    @property
    def deadline_us(self) -> int | None:
        """When the disk counts as hanging, unless the commit is durable by then."""
        begun_us = self._commits.oldest_begun_us
        return None if begun_us is None or self.stalled else begun_us + self._stall_us_max + 1

    def tick(self, now_us: int) -> None:
        """Tell every group when the disk begins to hang, and when it works again."""
        begun_us = self._commits.oldest_begun_us
        stalled = begun_us is not None and now_us - begun_us > self._stall_us_max
        if stalled is self.stalled:
            return
        self.stalled = stalled
        for voter in self._voters.values():
            voter.raft.host_disk_is_stalled = stalled
            if stalled:
                voter.raft.wake(now_us)  # A leader at rest would look at nothing.
                self._touch(voter)


class Timing:
    """The deadlines of all parts of one host. To ask them all costs a good part of a small turn, so few turns do."""

    def __init__(
        self, context: HostContext, deadlines: Deadlines, piggybacking: Piggybacking, disk_watch: DiskWatch
    ) -> None:
        self._deadlines = deadlines
        self._piggybacking = piggybacking
        self._disk_watch = disk_watch
        self._rounds = context.rounds
        self._pending = context.pending
        self._flushing = context.flusher
        self._snapshots = context.snapshots
        self._tree = context.tree
        self._touch = context.touch
        self._due_us = NEVER_US
        """What ``next_deadline_us`` said last."""
        self._looked_us = -POLL_US

    def next_deadline_us(self) -> int:
        """The earliest deadline of all parts, ``NEVER_US`` when there is none."""
        earliest_us = NEVER_US
        for deadline_us in (
            self._deadlines.deadline_us,
            self._piggybacking.deadline_us,
            self._disk_watch.deadline_us,
            self._rounds.deadline_us,
            self._pending.deadline_us,
            self._flushing.deadline_us,
            self._snapshots.deadline_us,
            self._tree.deadline_us,
        ):
            if deadline_us is not None and deadline_us < earliest_us:
                earliest_us = deadline_us
        self._due_us = earliest_us
        return earliest_us

    def turn(self, now_us: int) -> None:
        """A turn begins: tell those whose time has come, if that may be anybody."""
        if now_us < self._due_us and now_us - self._looked_us < POLL_US:
            return
        self._looked_us = now_us
        self._rounds.tick(now_us)
        self._disk_watch.tick(now_us)
        for voter in self._deadlines.take_due(now_us) + self._piggybacking.take_due(now_us):
            voter.tick(now_us)
            self._touch(voter)
        self._pending.expire(now_us)
