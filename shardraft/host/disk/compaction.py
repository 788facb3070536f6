"""When a log is compacted, and for which replicas entries are retained (docs/protocol/log.md, "Compaction").

A log is compacted when it exceeds a size limit, and never beyond the flushed ``last_applied`` (docs/protocol/log.md,
"Applied state"). Entries are *retained* longer for replicas that would otherwise need a snapshot: a leader retains them
for each follower that responded recently. Any replica retains them after its snapshots, and for each learner that
advances while it catches up after a snapshot, unless another snapshot is much smaller than its backlog.

Retention is limited, so that a slow or dead replica cannot pin a log. The limit is ``log_held_bytes_max``, or the log's
share of ``host_log_bytes_max`` during a snapshot transfer and the catch-up. Low disk space lowers the limit for all
logs together. At the host's limit, the entries that only learners need are dropped first.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shardraft.host.context import HostContext
from shardraft.host.disk.free_space import FreeSpace
from shardraft.host.disk.memory import even_share
from shardraft.host.replica import Replica
from shardraft.host.turn import DiskUsage, SnapshotLogEvent
from shardraft.host.voter import Voter
from shardraft.learner.feed import LogSizes
from shardraft.raft.entry import HEADER_BYTES, EntryKind
from shardraft.raft.log import RaftLog
from shardraft.types import NO_HOST, HostId, Index, ShardId, Term

_POLL_AGAIN_US: Final = 100_000
"""An oversized log that could not be compacted is checked again after this time, or after the next flush."""

_COMPACTED_SHARE_MIN: Final = 16
"""While entries are retained for other replicas, a log is compacted only once 1/16 of its entries can be dropped. This
avoids compacting entry by entry.
"""

_DISK_BYTES_OF_LOG: Final = 3
"""The most disk space that a log occupies, as a multiple of the size of its entries.

The overhead arises because old entries are moved out of the log's files gradually, and the next file is preallocated.
"""

REVIEWED_LOGS_MAX: Final = 32
"""The most oversized logs that a review compacts in one step. Evenly loaded shards all reach a limit at once."""

LEARNER_ENTRIES_FACTOR: Final = 2
"""Entries are retained for learners until the logs have this multiple of ``host_log_entries_max``, which bounds memory.

The factor exceeds 1 because logs of small entries stay near that limit without any learner.
"""

_OPENING_ENTRIES_MAX: Final = 8
"""The number of entries at the start of a log that are searched for its first session limits."""

_Needs = dict[HostId, Index]
"""For each host or learner, the index above which it needs the entries of a log."""


class Compaction:
    """Decides when to compact the logs of one host, and adds each compaction to the next log batch."""

    def __init__(self, context: HostContext) -> None:
        self._limits = context.config.limits
        self._replicas = context.replicas
        self._flusher = context.flusher
        self._snapshots = context.snapshots
        self._compact = context.commits.compact
        self._outbox = context.outbox
        self._feed = context.tree.feed
        self._hold_us = context.config.limits.log_hold_ms_max * 1000
        self._snapshot_receivers: dict[ShardId, set[HostId]] = {}
        """By shard, the followers that are receiving a snapshot or still catching up after one."""
        self._logs_bytes_max = context.config.limits.host_log_bytes_max
        """The current limit for all logs together: ``host_log_bytes_max``, or less on low disk space."""
        self.log_bytes_max = context.config.limits.log_bytes_max
        """The current size above which a shard's log is compacted."""
        self.retained_bytes_max = context.config.limits.host_log_bytes_max
        """The current upper limit for one log, including the entries that are retained for other replicas."""
        """The size of all shards on disk, which bounds that of a shard whose own size is unknown."""
        self._log_entries_max: int | None = None
        """The number of entries above which a log is compacted, while all logs exceed ``host_log_entries_max``."""
        self.unreviewed: list[ShardId] = []
        """The shards whose oversized logs the current review has yet to consider, the next one last."""

    def review(self, now_us: int) -> None:
        """Recompute the limits per log, and begin to compact the logs that exceed them.

        While ``unreviewed`` is not empty, each turn must call ``continue_review``.
        """
        logs = [replica.log for replica in self._replicas.values()]
        self._drop_learners_at_host_limit(logs, now_us)
        for replica in self._replicas.values():
            if replica.log.first_index == 1 and replica.machine.has_flushed_session_limits:
                self._prevent_replay_with_settings(replica)
        self.share_space([log.log_bytes for log in logs])
        self._log_entries_max = even_share([_length_of(log) for log in logs], self._limits.host_log_entries_max)
        self.unreviewed = [log.shard for log in reversed(logs) if log.log_bytes > self._bytes_max_of(log)]
        self.continue_review(now_us)

    def continue_review(self, now_us: int) -> None:
        for _ in range(min(REVIEWED_LOGS_MAX, len(self.unreviewed))):
            replica = self._replicas.get(self.unreviewed.pop())
            if replica is not None:
                self.consider(replica, now_us)

    def _prevent_replay_with_settings(self, replica: Replica) -> None:
        """Drop the first entry of a log that has writes before its first session limits, as after an upgrade.

        A new replica then gets a snapshot. It would otherwise apply those writes with its own settings, which may have
        changed since.
        """
        if not replica.installing and not replica.is_log_start_checked:
            replica.is_log_start_checked = True
            if not _begins_with_session_limits(replica.log):
                self._compact_to(replica, 1, {}, {})

    def _exceed_host_limit(self, logs: list[RaftLog]) -> bool:
        entries_max = LEARNER_ENTRIES_FACTOR * self._limits.host_log_entries_max
        log_bytes, entries = sum([log.log_bytes for log in logs]), sum([_length_of(log) for log in logs])
        return log_bytes > self._logs_bytes_max or entries > entries_max

    def _drop_learners_at_host_limit(self, logs: list[RaftLog], now_us: int) -> None:
        """Drop entries that only learners need until ``logs`` fit: the largest log first, and its slowest learner."""
        if not self._exceed_host_limit(logs):
            return
        oversized = [(-log.log_bytes, log.shard) for log in logs if log.log_bytes > self._bytes_max_of(log)]
        for _, shard in sorted(oversized):
            replica = self._replicas[shard]
            learners = self._learner_needs(replica, now_us)
            if replica.installing or not learners:
                continue
            followers = self._follower_needs(replica, now_us)
            wanted = self._wanted_index(replica, followers, {})
            if min(learners.values()) >= wanted:
                continue
            for index in [*sorted(learners.values()), wanted]:
                self._compact_to(replica, min(index, wanted), followers, learners)
                if not self._exceed_host_limit(logs):
                    return

    def _bytes_max_of(self, log: RaftLog) -> int:
        """Return the size above which ``log`` is compacted. A limit on entries counts at their average size."""
        if self._log_entries_max is None or _length_of(log) <= self._log_entries_max:
            return self.log_bytes_max
        return min(self.log_bytes_max, log.log_bytes * self._log_entries_max // _length_of(log))

    def space_measured(self, usage: DiskUsage) -> bool:
        """Derive the limit for all logs from the disk usage. Returns whether it is below ``host_log_bytes_max``."""
        limits = self._limits
        bytes_max = max(FreeSpace(usage, limits).for_logs() // _DISK_BYTES_OF_LOG, limits.host_log_bytes_min)
        self._logs_bytes_max = min(bytes_max, limits.host_log_bytes_max)
        return bytes_max < limits.host_log_bytes_max

    def share_space(self, logs_bytes: Iterable[int]) -> None:
        """Recompute the limits per log from the current log sizes, so that all logs together fit the host's limit."""
        share = even_share(logs_bytes, self._logs_bytes_max)
        if share is None:
            self.log_bytes_max, self.retained_bytes_max = self._limits.log_bytes_max, self._logs_bytes_max
        else:
            self.log_bytes_max, self.retained_bytes_max = min(share, self._limits.log_bytes_max), share

    def poll(self, replica: Replica, now_us: int) -> None:
        """Call ``consider`` for the oversized log of ``replica``, unless a recent attempt compacted nothing."""
        if now_us >= replica.compaction_due_us:
            self.consider(replica, now_us)

    def poll_applied(self, now_us: int) -> None:
        """Call ``poll`` for a learner's oversized logs. Overwrites grow a log without ever filling the write buffer."""
        for shard in self._flusher.applied_shards:
            replica = self._replicas[shard]
            if replica.log.log_bytes > self.log_bytes_max:
                self.poll(replica, now_us)

    def consider(self, replica: Replica, now_us: int) -> None:
        """Compact the log of ``replica`` if it is oversized, retaining what other replicas need within the limits."""
        log = replica.log
        if replica.installing or log.log_bytes <= self._bytes_max_of(log):
            return
        followers, learners = self._follower_needs(replica, now_us), self._learner_needs(replica, now_us)
        kept = self._without_slow_learners(replica, learners)
        is_retained = _retains_nearly_all(log, followers, self._follower_bytes_max(replica))
        is_retained = is_retained or _retains_nearly_all(log, kept, self.retained_bytes_max)
        replica.compaction_due_us = now_us + _POLL_AGAIN_US
        if not is_retained:
            self._compact_to(replica, self._wanted_index(replica, followers, kept), followers, learners)

    def _without_slow_learners(self, replica: Replica, learners: _Needs) -> _Needs:
        """Return ``learners`` without those that should get another snapshot of the shard instead of their backlog."""
        if not learners:
            return learners
        sizes = LogSizes(self._log_bytes_above, self._snapshot_bytes, self.log_bytes_max)
        return {
            learner: index
            for learner, index in learners.items()
            if not self._feed.is_too_slow(learner, replica.shard, index, sizes)
        }

    def _log_bytes_above(self, shard: ShardId, index: Index) -> int:
        """Estimate the size of the entries above ``index`` that the shard's log still has, from their average size."""
        replica = self._replicas.get(shard)
        if replica is None:
            return 0
        log = replica.log
        return min(log.log_bytes, log.log_bytes * (log.last_index - index) // max(1, _length_of(log)))

    def _snapshot_bytes(self, shard: ShardId) -> int:
        """Estimate the size of the shard's next snapshot."""
        replica = self._replicas.get(shard)
        if replica is None:
            return 0
        return max(replica.machine.reader.sample(shard).size_bytes, self._snapshots.sent_bytes.get(shard, 0))

    def _wanted_index(self, replica: Replica, followers: _Needs, learners: _Needs) -> Index:
        """Return the last index to drop, which is below the log's first index if nothing can be dropped."""
        log, bytes_max = replica.log, self._bytes_max_of(replica.log)
        # Compact to three quarters of the limit. That keeps compactions rare, and leaves enough entries for a replica
        # that was briefly disconnected.
        wanted = log.cut_for_bytes(bytes_max - bytes_max // 4)
        if min(followers.values(), default=wanted) >= wanted:
            self._snapshot_receivers.pop(replica.shard, None)  # The snapshot receivers have caught up.
        for needs, limit in [(followers, self._follower_bytes_max(replica)), (learners, self.retained_bytes_max)]:
            retained_above = min(needs.values(), default=wanted)
            if retained_above < wanted and log.log_bytes > limit:
                retained_above = max(retained_above, log.cut_for_bytes(limit - bytes_max // 4))
            wanted = min(wanted, retained_above)
        return wanted

    def _compact_to(self, replica: Replica, wanted: Index, followers: _Needs, learners: _Needs) -> None:
        """Drop the entries up to ``wanted`` that are flushed, and request a flush if others remain."""
        cut = min(wanted, replica.machine.flushed_index)
        if cut < wanted:
            self._flusher.want()
        compaction = compaction_at(replica, cut)
        if compaction is not None:
            self._log_dropped(replica, "follower", followers, cut)
            self._log_dropped(replica, "learner", learners, cut)
            replica.compact(cut)
            replica.compaction_due_us = 0
            self._compact(compaction)

    def _follower_bytes_max(self, replica: Replica) -> int:
        """Return the size up to which the log of ``replica`` may grow to retain entries for followers.

        While a replica receives a snapshot or catches up after one, only the host's limit applies. A lower limit could
        be exceeded during every transfer, so the receiver would need one snapshot after another.
        """
        if replica.shard in self._snapshot_receivers:
            return self.retained_bytes_max
        return max(self.log_bytes_max, min(self.retained_bytes_max, self._limits.log_held_bytes_max))

    def _learner_needs(self, replica: Replica, now_us: int) -> _Needs:
        """Return the needs of the learners that are catching up, have advanced recently, and can continue from the log.

        The key ``NO_HOST`` stands for the current and future receivers of this replica's snapshots. A follower among
        them does not depend on that key, because its leader retains its entries.
        """
        compacted = replica.log.first_index - 1
        needs = self._feed.catching_up(replica.shard, now_us - self._hold_us)
        above = self._snapshots.needed_above(replica.shard, compacted)
        if above is not None:
            needs[NO_HOST] = above
        return {host: index for host, index in needs.items() if index >= compacted}

    def _follower_needs(self, replica: Replica, now_us: int) -> _Needs:
        """Return the needs of the followers that responded recently. Also updates ``_snapshot_receivers``."""
        shard, snapshots = replica.shard, self._snapshots
        needs: _Needs = {}
        if not isinstance(replica, Voter) or replica.raft.leading is None:
            self._snapshot_receivers.pop(shard, None)
            return needs
        leader = replica.raft.leading
        alive = [each for each in leader.followers if now_us - leader.quiescence.active_us(each) < self._hold_us]
        for progress in alive:
            host = replica.host_of(progress.replica)
            if not progress.in_snapshot:
                needs[host] = progress.match_index
            elif snapshots.is_in_flight_to(shard, progress.replica):
                # The follower will continue after the snapshot's index. While that is unknown (0), retain everything
                # above its match index.
                needs[host] = max(progress.match_index, snapshots.index_in_flight_to(shard, progress.replica))
                self._snapshot_receivers.setdefault(shard, set()).add(host)
        if shard in self._snapshot_receivers and not self._snapshot_receivers[shard].intersection(needs):
            del self._snapshot_receivers[shard]
        return needs

    def _log_dropped(self, replica: Replica, kind: str, needs: _Needs, cut: Index) -> None:
        """Log each follower or learner that will need a snapshot because the log is compacted up to ``cut``.

        An operator can prevent that with a higher limit, or with a faster disk or link for that replica.
        """
        for host, index in sorted(needs.items()):
            if host != NO_HOST and replica.log.first_index - 1 <= index < cut:
                what = f"a log of {replica.log.log_bytes} bytes is cut at {cut}, the {kind} is at {index}"
                self._outbox.log_events.append(SnapshotLogEvent(replica.shard, host, what))


def compaction_at(replica: Replica, cut: Index) -> tuple[ShardId, Index, Term] | None:
    """Return the compaction that drops the entries up to and including ``cut``, or None if they are already gone.

    ``cut`` must not exceed the flushed index.
    """
    assert cut <= replica.machine.flushed_index, "compaction must not pass the flushed index"
    if cut < replica.log.first_index:
        return None
    term = replica.log.term_at(cut)
    assert term is not None, "an entry that is still in the log has a term"
    return replica.shard, cut, term


def _begins_with_session_limits(log: RaftLog) -> bool:
    """Returns whether only empty entries precede a ``SESSION_LIMITS`` entry in ``log``, which must start at index 1."""
    entries = log.entries(1, min(log.last_index, _OPENING_ENTRIES_MAX) + 1, 2 * HEADER_BYTES * _OPENING_ENTRIES_MAX)
    kinds = [entry.kind for entry in entries if entry.kind != EntryKind.NOOP]
    return len(kinds) > 0 and kinds[0] == EntryKind.SESSION_LIMITS


def _length_of(log: RaftLog) -> int:
    return log.last_index - log.first_index + 1


def _retains_nearly_all(log: RaftLog, needs: _Needs, bytes_max: int) -> bool:
    """Returns whether ``log`` is within ``bytes_max``, and ``needs`` leave too few entries to be worth a compaction."""
    if not needs or log.log_bytes > bytes_max:
        return False
    return (min(needs.values()) - log.first_index + 1) * _COMPACTED_SHARE_MIN < _length_of(log)
