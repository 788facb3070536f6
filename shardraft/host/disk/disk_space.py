"""What a host does on low disk space: it gives up its leaderships, and as a last resort refuses writes.

A full disk ends the process, and a leader that refuses writes makes its shard unavailable although another host could
accept them. So leaders transfer to hosts with enough space (``raft.transfer``). Once those are no majority, puts are
refused, while deletes may still use a reserve. A leader that has used up its reserve transfers to any voter that has
not. A follower or a learner pauses its replication before its disk is full. ``free_space`` has the thresholds.

Writes can arrive faster than the disk is measured. So the host also limits its unflushed entries to what would fit.
The driver must measure after each flush, before it reports that flush.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded, ShardraftError
from shardraft.host.context import HostContext
from shardraft.host.disk.free_space import BUFFERS_PER_ROOM, ENTRY_GROWTH, FreeSpace, in_whole_mib, state_limit_bytes
from shardraft.host.replica import Replica
from shardraft.host.turn import DiskSpaceLogEvent, DiskUsage
from shardraft.host.voter import Voter
from shardraft.kv.commands import PUT, PUT_EXPIRING, Batch
from shardraft.raft.entry import EntryKind
from shardraft.raft.messages import AppendEntries
from shardraft.requests import DiskStatus, Refused, WriteRequest
from shardraft.requests.admin import AT_QUOTA
from shardraft.types import ShardId

RETRY_MS: Final = 1000
"""The retry delay that a client is given when its write is refused for lack of disk space."""
_STATE_SHARE_REGAINED: Final = 16
"""After the stored state has reached ``state_bytes_max``, it counts as full until 1/16 of that limit is free again, or
``disk_regained_bytes`` if that is less.
"""
FLUSH_RETRY_MS: Final = 50
"""The retry delay for a write that must only wait for a flush."""
MUST_FLUSH: Final = "has too little disk space for more writes until it has flushed"
COMMIT_US_MAX: Final = 5_000_000
"""If a commit waits this long for followers that are low on disk space, the leader assumes that they have paused."""
_UNLIMITED_BYTES: Final = 1 << 60


class DiskSpaceMonitor:
    """Decides which writes this host has disk space for, and notifies its voters and its flusher."""

    def __init__(self, context: HostContext) -> None:
        self.usage: DiskUsage | None = None
        """The latest measurement, or None before the first."""
        self._host = context.host
        self._learner = context.tree.learner
        self._feed = context.tree.feed
        self._limits = context.config.limits
        self._voters = context.voters
        self._replicas = context.replicas
        self._flusher = context.flusher
        self._outbox = context.outbox
        self._touch = context.touch
        self._state_limit_bytes = state_limit_bytes(self._limits, self._learner is not None)
        self._space = FreeSpace(DiskUsage(_UNLIMITED_BYTES), self._limits)
        self._disk_is_low = False
        self._state_is_full = False
        self._deletes_fit = True
        self._entries_fit = True
        self._missed: frozenset[ShardId] = frozenset()
        """The shards whose entries this host has dropped since it paused replication."""
        self._unflushed_bytes = 0
        """An upper bound of the size of the unflushed entries. It is counted anew before it delays a write."""
        self._unflushed_bytes_max = _UNLIMITED_BYTES
        self._unflushed_put_bytes_max = _UNLIMITED_BYTES
        self._recount_at_bytes = _UNLIMITED_BYTES

    @property
    def is_low(self) -> bool:
        """Whether the disk is nearly full or the state is at its limit, so that other hosts should lead if they can."""
        return self._disk_is_low or self._state_is_full

    @property
    def misses_entries(self) -> bool:
        return len(self._missed) > 0

    def _set_missed(self, shards: list[ShardId]) -> None:
        self._missed = frozenset(shards)
        self._feed.withhold(self._missed)  # Learners must find a parent that advances.

    def spare_bytes(self) -> int:
        """The disk space for the snapshot files of a backup. Before the first measurement, this is 1."""
        return 1 if self.usage is None else self._space.for_snapshot_files()

    # Measurements.

    def measured(self, usage: DiskUsage, now_us: int) -> None:
        """Update ``is_low`` and the limits on writes from a new measurement, and notify the replicas of a change."""
        limits, space = self._limits, FreeSpace(usage, self._limits)
        was_low = self.is_low
        self.usage, self._space = usage, space
        self._limit_flushes(usage)
        cannot_flush = self._flusher.lacks_space
        self._disk_is_low = cannot_flush or space.for_puts(self._learner is not None, self._disk_is_low) < 0
        self._deletes_fit = not cannot_flush and space.for_deletes() >= 0
        self._entries_fit = not cannot_flush and space.for_following() >= 0
        if self._missed:
            self._set_missed([shard for shard in self._voters if shard in self._missed and not self._entries_fit])
        state_bytes_max = self._state_limit_bytes
        if self._state_is_full:
            state_bytes_max -= min(limits.disk_regained_bytes, state_bytes_max // _STATE_SHARE_REGAINED)
        self._state_is_full = usage.state_bytes >= state_bytes_max
        self._unflushed_bytes_max = space.unflushed_bytes_max()
        self._unflushed_put_bytes_max = space.unflushed_put_bytes_max()
        self.count_unflushed()
        self._flusher.space_changed(self.is_low)
        for voter in self._voters.values():
            self.notify(voter, now_us)
            if voter.applied_behind:
                self._touch(voter)  # The write buffer may have a higher limit now.
        if self._learner is not None:
            self._learner.set_pause_reason(self.reason(), now_us)
        if self.is_low is not was_low:
            self._outbox.log_events.append(DiskSpaceLogEvent(self.is_low, self._free_bytes(usage), self.reason()))

    def _limit_flushes(self, usage: DiskUsage) -> None:
        bytes_max = self._space.buffer_bytes_max()
        if self._learner is not None:
            # A paused learner applies the entries that it has while they fit, because a recovery waits for them.
            room_bytes = self._limits.state_bytes_max - usage.state_bytes
            reserve_bytes = self._limits.state_bytes_max - self._state_limit_bytes
            bytes_max = 0 if room_bytes < reserve_bytes // 2 else min(bytes_max, room_bytes // BUFFERS_PER_ROOM)
        self._flusher.limit_flushes(bytes_max, self._space.flush_bytes_max())

    def notify(self, voter: Voter, now_us: int) -> None:
        """Notify ``voter`` if its view of whether the host is low on disk space, or takes deletes, is outdated."""
        raft = voter.raft
        if raft.lacks_space is not self.is_low or raft.refuses_deletes is self._deletes_fit:
            raft.space_changed(self.is_low, now_us, refuses_deletes=not self._deletes_fit)
            self._touch(voter)

    def count_unflushed(self) -> None:
        """Count the unflushed entries, and request a flush at half of their limit. Call this after each flush."""
        flush_at_bytes = (self._unflushed_bytes_max if self._disk_is_low else self._unflushed_put_bytes_max) // 2
        # With plenty of space the sizes of the whole logs suffice, and they take no pass over the entries.
        size_bytes = sum([replica.log.log_bytes for replica in self._replicas.values()])
        if self._disk_is_low or 2 * size_bytes > flush_at_bytes:
            size_bytes = sum([_unflushed_bytes_of(replica) for replica in self._replicas.values()])
        if size_bytes > flush_at_bytes:
            self._flusher.want()
        self._unflushed_bytes = size_bytes
        limits = (flush_at_bytes, self._unflushed_put_bytes_max, self._unflushed_bytes_max, _UNLIMITED_BYTES)
        self._recount_at_bytes = min([limit for limit in limits if limit >= size_bytes])

    def _must_flush_first(self, bytes_max: int) -> bool:
        if self._unflushed_bytes > self._recount_at_bytes:
            self.count_unflushed()
        if self._unflushed_bytes <= bytes_max:
            return False
        self._flusher.want()
        return True

    # Admission.

    def refusal(self, voter: Voter, request: WriteRequest) -> ShardraftError | None:
        """Return the error for a write that lacks disk space, or count the write and return None."""
        error = self._refusal(voter, False, self._unflushed_put_bytes_max)
        if error is not None and voter.only_deletes(request):
            error = self._refusal(voter, True, 0)
        if error is None:
            self._unflushed_bytes += len(request.payload)
        else:
            self._outbox.counters.disk_refusals += 1
        return error

    def part_refusal(self, voter: Voter, part: Batch) -> Overloaded | None:
        """Like ``refusal``, for a shard's part of a transaction before it takes a hold. Later steps always pass."""
        # A refusal aborts the whole transaction, so plain puts wait for a flush first.
        put_bytes_max = self._unflushed_put_bytes_max * 3 // 2
        error = self._refusal(voter, PUT not in part.kinds and PUT_EXPIRING not in part.kinds, put_bytes_max)
        if error is not None:
            self._outbox.counters.disk_refusals += 1
            return error
        self._unflushed_bytes += sum([len(key) for key in part.keys]) + sum([len(value) for value in part.values])
        return None

    def _refusal(self, voter: Voter, only_deletes: bool, put_bytes_max: int) -> Overloaded | None:
        """A follower redirects a write anyway. A leader that is about to hand over keeps its shard available."""
        leading = voter.raft.leading
        if leading is None:
            return None
        is_leaving = self.is_low and leading.transfer.will_transfer
        text, retry_ms = "", RETRY_MS
        if self.is_low and not is_leaving and not (only_deletes and self._deletes_fit):
            what = "deletes only" if self._deletes_fit else "no writes"
            text = f"takes {what}, and no other host has more disk space: {self.reason()}"
        elif leading.commit_timer.waited_us > COMMIT_US_MAX and leading.transfer.quorum_lacks_space:
            text = (
                "takes no writes, because voters that are low on disk space have stopped storing them: "
                "see `shardraft health` for the space to add"
            )
        elif not only_deletes and leading.transfer.quorum_lacks_space:
            # The followers would fill their disks and pause, and then not even a delete could commit.
            hosts = ", ".join([f"host {voter.host_of(each.replica)}" for each in leading.followers if each.lacks_space])
            text = (
                f"takes deletes only, because it needs voters that are low on disk space or at their quota ({hosts}): "
                "delete keys, or see `shardraft health` for the space to add"
            )
            # A follower may have regained space between its last report and the start of quiescence.
            leading.wake()
            self._touch(voter)
        elif not self._entries_fit or self._must_flush_first(
            self._unflushed_bytes_max if only_deletes or is_leaving else put_bytes_max
        ):
            text, retry_ms = MUST_FLUSH, FLUSH_RETRY_MS
        return Overloaded(f"host {self._host} {text}", retry_after_ms=retry_ms, shard=voter.shard) if text else None

    def accepts_entries(self, voter: Voter, message: AppendEntries) -> bool:
        """Returns whether a follower has disk space for ``message``, and counts its entries if so.

        Otherwise the message is dropped. The leader sends the entries again once the follower answers a probe.
        """
        # If nothing can be flushed, the unflushed entries may need this message in order to commit.
        lacks_space = not self._entries_fit or (
            self._must_flush_first(self._unflushed_bytes_max) and not self._flusher.idle
        )
        if lacks_space and not self._is_needed_for_reads(voter, message):
            if not self._entries_fit and voter.shard not in self._missed:
                self._set_missed([*sorted(self._missed), voter.shard])
            return False
        for entry in message.entries:
            self._unflushed_bytes += len(entry.encoded)
        return True

    def _is_needed_for_reads(self, voter: Voter, message: AppendEntries) -> bool:
        """Returns whether ``message`` takes little space, and may help a new leader to commit an entry of its term."""
        with_data = [each for each in message.entries if each.kind in (EntryKind.BATCH, EntryKind.TRANSACTION)]
        last_index = voter.log.last_index
        if message.prev_log_index > last_index:
            # A rejection makes the leader send the missing entries again, which helps only with those it inherited.
            return not with_data and message.prev_log_term < message.term and message.leader_commit <= last_index
        if not with_data:
            return True
        first = message.entries[0]
        size_bytes = self._unflushed_bytes + sum([len(entry.encoded) for entry in message.entries])
        usage = self._space.usage
        is_small = ENTRY_GROWTH * usage.processes * size_bytes <= usage.disk_bytes
        return is_small and first.term < message.term and first.index > message.leader_commit

    # Status.

    def reason(self) -> str:
        """Describe why the host is low on disk space. Empty if it is not."""
        usage, limits = self.usage, self._limits
        if usage is None or not self.is_low:
            return ""
        if not self._disk_is_low:
            held, quota = in_whole_mib(usage.state_bytes), in_whole_mib(limits.state_bytes_max)
            if self._learner is not None:
                usable = in_whole_mib(self._state_limit_bytes)
                return f"its state holds {held}, and a learner pauses at {usable} of a quota of {quota} {AT_QUOTA}"
            return f"its state holds {held} of {quota} {AT_QUOTA}"
        unflushed_bytes = max(self._unflushed_bytes, self._flusher.buffer_bytes) >> 20 << 20
        shortage = self._space.shortage(self._learner is not None, unflushed_bytes)
        if self._learner is None and (self._entries_fit or not self._voters):
            return shortage
        shortage += ", plus room for any writes that it has missed"
        return shortage if self._learner is not None else f"it has paused replication, as {shortage}"

    def status(self) -> DiskStatus:
        """Return the free space, and which writes this host refuses in shards that no other host can lead."""
        usage = self.usage
        reason = self.reason() or ("" if self._learner is None else self._learner.storage_failure())
        if usage is None:
            return DiskStatus(reason=reason)
        refused = Refused.NOTHING
        if self.is_low and self._voters:
            refused = Refused.PUTS if self._deletes_fit else Refused.WRITES
        return DiskStatus(self._free_bytes(usage), refused, reason)

    def _free_bytes(self, usage: DiskUsage) -> int:
        room_bytes = self._state_limit_bytes - usage.state_bytes
        return max(0, min(self._space.free_bytes, room_bytes))


def _unflushed_bytes_of(replica: Replica) -> int:
    log = replica.log
    first_index = max(log.first_index, replica.machine.flushed_index + 1)
    return log.bytes_between(first_index, log.last_index + 1) if first_index <= log.last_index else 0
