"""All copies that a host sends: which are under way, which wait, and the snapshots they share.

At most ``snapshots_max`` are sent at once, in the order in which they were wanted. Receivers of one
shard share one spooled snapshot as long as the log still follows it; one that nobody receives is
kept for ``snapshot_keep_ms``, so that a broken link resumes, and then dropped. All copies together keep to
``snapshot_bytes_per_second_max``, and share it evenly: receivers are served chunk by chunk, in turn.

Where the disk has no room for a snapshot, or does not give it back, none of that shard is tried for a while
(``snapshot_again_ms_min``), and whoever wants one hears at once that it failed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed
from shardraft.host.events import SnapshotNotSpooled, SnapshotSpooled
from shardraft.host.messages import SnapshotChunk, SnapshotChunkReply
from shardraft.host.snapshots.transfer import ReadChunk, SenderState, SnapshotPace, SnapshotSender, SnapshotTarget
from shardraft.host.turn import DropSnapshot, SnapshotImpossible, SnapshotLogEvent, SpoolSnapshot
from shardraft.types import NO_HOST, HostId, Index, ShardId

_Key = tuple[ShardId, HostId, int]


@attrs.define(slots=True, eq=False)
class _Snapshot:
    """One spooled snapshot, or one that is being spooled (``copy`` is None)."""

    snapshot_id: int
    shard: ShardId
    index_min: Index
    """It will be at this index or later: so much was flushed when it was asked for."""
    copy: SnapshotSpooled | None = None
    senders: int = 0
    unused_since_us: int = 0
    is_current: bool = True
    """Further receivers may share it."""


@attrs.define(slots=True, eq=False)
class _Transfer:
    sender: SnapshotSender
    snapshot: _Snapshot


@attrs.frozen(slots=True)
class SnapshotsReady:
    """What comes of the copies being sent.

    ``finished``: the receiver has installed the copy of that index; the caller says so to Raft or to the
    feed. ``failed``: it has not and will not; the caller lets Raft probe, or lets the learner turn elsewhere.
    ``possible``: shards of which none could be made for a while (``can_make_snapshot``), and may be again.
    """

    chunks: tuple[tuple[SnapshotTarget, SnapshotChunk], ...] = ()
    commands: tuple[SpoolSnapshot | DropSnapshot, ...] = ()
    finished: tuple[tuple[SnapshotTarget, Index], ...] = ()
    failed: tuple[SnapshotTarget, ...] = ()
    possible: tuple[ShardId, ...] = ()
    log_events: tuple[SnapshotLogEvent | SnapshotImpossible, ...] = ()


_NOTHING: Final = SnapshotsReady()


class OutboundSnapshots:
    """The one owner of all senders of a host and of the snapshots they read.

    ``first_snapshot_id`` must be above every one this host used in earlier starts:
    ``incarnation << 32`` is. ``log_first_index`` tells a shard's first kept index at that moment.
    """

    def __init__(
        self,
        limits: Limits,
        first_snapshot_id: int,
        read_chunk: ReadChunk,
        log_first_index: Callable[[ShardId], Index],
    ) -> None:
        self.level = 0
        """The feature level in use: all who may be sent a copy know it."""
        self._limits = limits
        self._next_snapshot_id = first_snapshot_id
        self._read_chunk = read_chunk
        self._log_first_index = log_first_index
        self._keep_us = limits.snapshot_keep_ms * 1000
        self._pace = SnapshotPace(limits.snapshot_bytes_per_second_max)
        self._waiting: dict[_Key, SnapshotTarget] = {}
        self._transfers: dict[_Key, _Transfer] = {}
        self._snapshots: dict[int, _Snapshot] = {}
        self._commands: list[SpoolSnapshot | DropSnapshot] = []
        self._log_events: list[SnapshotLogEvent | SnapshotImpossible] = []
        self._failures: dict[ShardId, int] = {}
        """How often in a row no snapshot could be made, or read back."""
        self._not_before_us: dict[ShardId, int] = {}
        """When the next of a shard may be tried, where that has to wait."""
        self._possible: list[ShardId] = []

    # Inputs.

    def want(self, target: SnapshotTarget, now_us: int) -> None:
        """``target`` needs a full copy. Said again while it is waiting or under way, nothing changes."""
        key = _key(target)
        transfer = self._transfers.get(key)
        if transfer is not None and transfer.sender.target != target:
            self._end(key, now_us)
            transfer = None
        if transfer is None:
            self._waiting[key] = target

    def spooled(self, copy: SnapshotSpooled) -> None:
        """The store made the snapshot that a ``SpoolSnapshot`` asked for."""
        snapshot = self._snapshots.get(copy.snapshot_id)
        if snapshot is None:
            return
        assert snapshot.copy is None, "a snapshot is spooled once"
        snapshot.copy = copy
        for transfer in self._transfers.values():
            if transfer.snapshot is snapshot:
                transfer.sender.begin(copy)
        self._drop_if_unused(snapshot, copy.now_us)

    def not_spooled(self, event: SnapshotNotSpooled) -> None:
        """The store could not make it: nobody gets it, and the next is not tried at once."""
        snapshot = self._snapshots.pop(event.snapshot_id, None)
        if snapshot is None:
            return
        for transfer in self._transfers.values():
            if transfer.snapshot is snapshot:
                transfer.sender.fail(event.reason)
        if snapshot.is_current:
            self._snapshot_unavailable(event.shard, event.reason, event.now_us)

    def _snapshot_unavailable(self, shard: ShardId, reason: str, now_us: int) -> None:
        failures = self._failures[shard] = self._failures.get(shard, 0) + 1
        self._not_before_us[shard] = now_us + self._limits.snapshot_backoff_us(failures)
        self._log_events.append(SnapshotImpossible(shard, failures, reason))

    def can_make_snapshot(self, shard: ShardId) -> bool:
        """Whether a snapshot of ``shard`` may be made now."""
        return shard not in self._not_before_us

    def reply_of_follower(self, host: HostId, reply: SnapshotChunkReply, now_us: int) -> None:
        self._received((reply.shard, host, 0), reply, now_us)

    def reply_of_child(self, connection: int, reply: SnapshotChunkReply, now_us: int) -> None:
        self._received((reply.shard, NO_HOST, connection), reply, now_us)

    def _received(self, key: _Key, reply: SnapshotChunkReply, now_us: int) -> None:
        transfer = self._transfers.get(key)
        if transfer is not None:
            transfer.sender.received(reply, now_us)

    def is_receiving(self, host: HostId, connection: int, now_us: int) -> None:
        """A follower by its ``host``, or a learner by its ``connection``, receives part of a long message."""
        for (_, to_host, to_connection), transfer in self._transfers.items():
            if (to_host, to_connection) == (host, connection):
                transfer.sender.is_receiving(now_us)

    def forget_connection(self, connection: int, now_us: int) -> None:
        """The learner's link is gone."""
        self._forget(lambda key: key[1] == NO_HOST and key[2] == connection, now_us)

    def forget_followers(self, shard: ShardId, now_us: int) -> None:
        """This host no longer leads ``shard``, or its followers changed: their copies end; learners' go on."""
        self._forget(lambda key: key[0] == shard and key[1] != NO_HOST, now_us)

    def forget_follower(self, shard: ShardId, host: HostId, now_us: int) -> None:
        """The copy for the follower on ``host`` is not to be sent any more."""
        self._forget(lambda key: key == (shard, host, 0), now_us)

    def leave(self, shard: ShardId, now_us: int) -> bool:
        """``shard`` leaves this host: nothing of it is sent any more. False while a snapshot of it is being spooled."""
        self._forget(lambda key: key[0] == shard, now_us)
        self.drop_kept(shard, now_us)
        self._failures.pop(shard, None)
        self._snapshot_available(shard)
        return not self.is_spooling(shard)

    def drop_kept(self, shard: ShardId, now_us: int) -> None:
        """Give up the snapshots of ``shard`` that nobody receives."""
        for snapshot in tuple(self._snapshots.values()):
            if snapshot.shard == shard and not snapshot.senders:
                snapshot.is_current = False
                self._drop_if_unused(snapshot, now_us)

    def _snapshot_available(self, shard: ShardId) -> None:
        if self._not_before_us.pop(shard, None) is not None:
            self._possible.append(shard)

    def tick(self, now_us: int) -> None:
        """Retry, give up, and drop what was kept long enough."""
        for transfer in self._transfers.values():
            transfer.sender.tick(now_us)
        for snapshot in tuple(self._snapshots.values()):
            self._drop_if_unused(snapshot, now_us)
        for shard in [shard for shard, due_us in self._not_before_us.items() if due_us <= now_us]:
            self._snapshot_available(shard)

    # What leaves.

    @property
    def next_deadline_us(self) -> int | None:
        """When there is something to do; None when nothing is under way or kept."""
        if not (self._transfers or self._snapshots or self._not_before_us):
            return None
        due: list[int | None] = list(self._not_before_us.values())
        if any(transfer.sender.state is SenderState.FAILED for transfer in self._transfers.values()):
            due.append(0)  # Its snapshot could not be read in the last turn: the next one says so.
        due += [transfer.sender.next_deadline_us for transfer in self._transfers.values()]
        due += [
            snapshot.unused_since_us + self._keep_us
            for snapshot in self._snapshots.values()
            if snapshot.senders == 0 and snapshot.copy is not None
        ]
        if any(transfer.sender.has_chunk for transfer in self._transfers.values()):
            due.append(self._pace.free_us)
        return min((deadline_us for deadline_us in due if deadline_us is not None), default=None)

    @property
    def idle(self) -> bool:
        """There is nothing to send, to begin, to drop or to say, and no time that matters."""
        return not (
            self._snapshots
            or self._transfers
            or self._waiting
            or self._commands
            or self._not_before_us
            or self._possible
            or self._log_events
        )

    @property
    def is_full(self) -> bool:
        """One more copy would have to wait."""
        return len(self._transfers) + len(self._waiting) >= self._limits.snapshots_max

    def needed_above(self, shard: ShardId) -> Index | None:
        """The lowest index of a snapshot of ``shard`` that is sent, or kept for more: entries above it are needed.

        0 while one is being spooled, since its index is not known; None when there is none. A snapshot is kept
        for ``snapshot_keep_ms`` after it was last sent, so its receivers have that time to find what follows it.
        """
        needed = None
        for snapshot in self._snapshots.values():
            if snapshot.shard == shard and (snapshot.senders or snapshot.is_current):
                index = snapshot.copy.index if snapshot.copy is not None else 0
                needed = index if needed is None else min(needed, index)
        return needed

    def index_on_its_way_to(self, shard: ShardId, host: HostId) -> Index:
        """The index of the copy that is on its way to the follower on ``host``; 0 while it is not known."""
        transfer = self._transfers.get((shard, host, 0))
        return 0 if transfer is None or transfer.snapshot.copy is None else transfer.snapshot.copy.index

    def sends_to_follower(self, shard: ShardId) -> bool:
        """A copy of ``shard`` is on its way to a voter host."""
        return any(key[0] == shard and key[1] != NO_HOST for key in self._transfers)

    def is_spooling(self, shard: ShardId) -> bool:
        """A snapshot of ``shard`` was asked for and is not there yet."""
        return any(snapshot.shard == shard and snapshot.copy is None for snapshot in self._snapshots.values())

    def take_ready(self, now_us: int) -> SnapshotsReady:
        """Everything to send and to say, once."""
        if not (self._transfers or self._waiting or self._commands or self._possible or self._log_events):
            return _NOTHING
        finished: list[tuple[SnapshotTarget, Index]] = []
        failed: list[SnapshotTarget] = []
        for key, transfer in tuple(self._transfers.items()):
            sender = transfer.sender
            if sender.state is SenderState.FINISHED:
                finished.append((sender.target, sender.index))
                self._failures.pop(sender.target.shard, None)
                self._note(sender.target, f"copy at index {sender.index} installed")
                self._end(key, now_us)
            elif sender.state is SenderState.FAILED:
                failed.append(sender.target)
                if transfer.snapshot.copy is not None:
                    self._note(sender.target, f"copy at index {sender.index} failed: {sender.failure}")
                if sender.was_refused:
                    # It is damaged at its source, or too old for those who want one: the next is made anew.
                    transfer.snapshot.is_current = False
                self._end(key, now_us)
        failed += self._begin_waiting(now_us)
        chunks = self._take_chunks(now_us)
        ready = SnapshotsReady(
            chunks,
            tuple(self._commands),
            tuple(finished),
            tuple(failed),
            tuple(self._possible),
            tuple(self._log_events),
        )
        self._commands.clear()
        self._possible.clear()
        self._log_events.clear()
        return ready

    def _take_chunks(self, now_us: int) -> tuple[tuple[SnapshotTarget, SnapshotChunk], ...]:
        """What may leave: one chunk of each in turn, while the pace allows; the next turn goes on with the next."""
        taken: list[tuple[SnapshotTarget, SnapshotChunk]] = []
        waiting = [key for key, transfer in self._transfers.items() if transfer.sender.has_chunk]
        while waiting and self._pace.is_free(now_us):
            key = waiting.pop(0)
            transfer = self._transfers.pop(key)
            self._transfers[key] = transfer  # Last from now on.
            try:
                chunk = transfer.sender.take_chunk(now_us)
            except SnapshotFailed as failed:
                self._unreadable(transfer, str(failed), now_us)
                continue
            taken.append((transfer.sender.target, chunk))
            self._pace.sent(len(chunk.data), now_us)
            if transfer.sender.has_chunk:
                waiting.append(key)
        return tuple(taken)

    def _unreadable(self, transfer: _Transfer, reason: str, now_us: int) -> None:
        """The disk does not give a chunk back: the next snapshot is made anew, after a while."""
        transfer.sender.fail("it cannot be read back")
        if transfer.snapshot.is_current:
            transfer.snapshot.is_current = False
            self._snapshot_unavailable(transfer.snapshot.shard, reason, now_us)

    # Snapshots and who shares them.

    def _begin_waiting(self, now_us: int) -> list[SnapshotTarget]:
        """Begin what there is a place for; those of which no snapshot can be made now."""
        failed = []
        while self._waiting and len(self._transfers) < self._limits.snapshots_max:
            key = next(iter(self._waiting))
            target = self._waiting.pop(key)
            snapshot = self._snapshot_for(target, now_us)
            if snapshot is None:
                failed.append(target)
                continue
            snapshot.senders += 1
            sender = SnapshotSender(target, self._limits, self._read_chunk)
            self._transfers[key] = _Transfer(sender, snapshot)
            if snapshot.copy is not None:
                sender.begin(snapshot.copy)
            if target.shard not in self._failures:  # Else it is tried again and again, and that was said.
                self._note(target, "copy begun")
        return failed

    def _snapshot_for(self, target: SnapshotTarget, now_us: int) -> _Snapshot | None:
        """The current snapshot of the shard if the log that follows it is still there, else one to be spooled.

        None while that has to wait (``can_make_snapshot``).
        What follows is in our log, or in that of the leader who ordered the copy.
        """
        shard = target.shard
        index_min = target.index_min if target.order else self._log_first_index(shard) - 1
        for snapshot in tuple(self._snapshots.values()):
            if snapshot.shard != shard or not snapshot.is_current:
                continue
            if (snapshot.index_min if snapshot.copy is None else snapshot.copy.index) >= index_min:
                return snapshot
            snapshot.is_current = False
            self._drop_if_unused(snapshot, now_us)
        if not self.can_make_snapshot(shard):
            return None
        snapshot = _Snapshot(self._next_snapshot_id, shard, index_min)
        self._next_snapshot_id += 1
        self._snapshots[snapshot.snapshot_id] = snapshot
        self._commands.append(SpoolSnapshot(shard, snapshot.snapshot_id, self.level))
        return snapshot

    def _forget(self, matches: Callable[[_Key], bool], now_us: int) -> None:
        for key in [key for key in self._waiting if matches(key)]:
            del self._waiting[key]
        for key in [key for key in self._transfers if matches(key)]:
            self._end(key, now_us)

    def _end(self, key: _Key, now_us: int) -> None:
        snapshot = self._transfers.pop(key).snapshot
        snapshot.senders -= 1
        snapshot.unused_since_us = now_us
        self._drop_if_unused(snapshot, now_us)

    def _drop_if_unused(self, snapshot: _Snapshot, now_us: int) -> None:
        """A snapshot still being spooled is dropped once it is there: its answer is on the way."""
        if snapshot.senders or snapshot.copy is None:
            return
        if not snapshot.is_current or now_us - snapshot.unused_since_us >= self._keep_us:
            del self._snapshots[snapshot.snapshot_id]
            self._commands.append(DropSnapshot(snapshot.snapshot_id))

    def _note(self, target: SnapshotTarget, what: str) -> None:
        to = f"to host {target.host}" if target.host else f"to the learner on connection {target.connection}"
        self._log_events.append(SnapshotLogEvent(target.shard, target.host, f"{what}, {to}"))


def _key(target: SnapshotTarget) -> _Key:
    return target.shard, target.host, target.connection
