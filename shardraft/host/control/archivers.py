"""Serves committed log entries to archivers, and remembers which entries they still need.

Only ``shardraft compact`` spares those entries. Automatic compaction ignores archivers, so none can fill a host's disk.
"""

from __future__ import annotations

from typing import Final

from shardraft.errors import InvalidArgument, Unavailable
from shardraft.host.context import HostContext
from shardraft.host.voter import Voter
from shardraft.requests import ErrorReply
from shardraft.requests.archive import ArchivedReply, ArchivedRequest, EntriesReply, EntriesRequest
from shardraft.types import Index, ShardId

ENTRIES_BYTES_MAX: Final = 256 << 10
"""The size of a page of entries, unless its only entry is larger."""
SHORT_ENTRIES_BYTES_MAX: Final = 16 << 10
"""The size of a page once the time slice is over."""
ARCHIVER_IDLE_US_MAX: Final = 30_000_000
"""An archiver counts as stopped when it has not reported for this long, or when its connection closes."""


class Archivers:
    """Handles ``ArchivedRequest`` and ``EntriesRequest``."""

    def __init__(self, context: HostContext) -> None:
        self._replicas = context.replicas
        self._voters = context.voters
        self._outbox = context.outbox
        self._limits = context.config.limits
        self._time_slice = context.time_slice
        self._reports: dict[int, tuple[int, dict[ShardId, Index]]] = {}
        """The time and the indexes of each connection's last report."""

    def archived(self, connection: int, request: ArchivedRequest, now_us: int) -> None:
        if len(request.shards) != len(request.indexes):
            error = InvalidArgument("an archiver must report one index for each shard")
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        reported = zip(request.shards, request.indexes, strict=True)
        self._reports[connection] = now_us, {shard: index for shard, index in reported if shard in self._replicas}
        if request.complete_us:
            self._outbox.counters.storage_gauges["archived_timestamp_seconds"] = request.complete_us // 1_000_000
        leaders = [voter for voter in self._voters.values() if voter.raft.leading is not None]
        reply = ArchivedReply(
            request.request_id,
            tuple([voter.shard for voter in leaders]),
            tuple([voter.raft.term for voter in leaders]),
            tuple([_log_time_us(voter, now_us) for voter in leaders]),
            self._limits.sessions_max,
            self._limits.session_idle_ms_min,
            self._limits.session_window_max,
        )
        self._outbox.reply(connection, reply)

    def entries(self, connection: int, request: EntriesRequest, now_us: int) -> None:
        voter = self._voters.get(request.shard)
        if voter is None or not voter.serving or voter.installing:
            error = Unavailable(f"this host does not serve shard {request.shard}")
            self._outbox.reply(connection, ErrorReply(request.request_id, error))
            return
        log, first, last = voter.log, request.first, min(request.last, voter.machine.last_applied)
        data, checksum = b"", 0
        if log.first_index <= first <= last:
            # The log's time can lose an outage between two terms, so their dates have different uncertainties.
            last = log.last_index_of_term_at_most(log.term_at(first) or 0, last)
            bytes_max = ENTRIES_BYTES_MAX if self._time_slice.count_step() else SHORT_ENTRIES_BYTES_MAX
            data = b"".join([entry.encoded for entry in log.entries(first, last + 1, bytes_max)])
            checksum = log.entries(first - 1, first, 1)[0].checksum if first > log.first_index else 0
        leader = voter.raft.leading
        if leader is None:
            reply = EntriesReply(request.request_id, data, checksum)
        else:
            time_us = _log_time_us(voter, now_us)
            paused_us = max(0, now_us - time_us - leader.first_offset_us)
            reply = EntriesReply(request.request_id, data, checksum, voter.raft.term, time_us, paused_us)
        self._outbox.reply(connection, reply)

    def needed_above(self, shard: ShardId, now_us: int) -> list[Index]:
        """Return the position of each running archiver. One that has not reported a new shard needs all of its log."""
        reports = self._reports.values()
        return [indexes.get(shard, 0) for at_us, indexes in reports if now_us - at_us < ARCHIVER_IDLE_US_MAX]

    def connection_closed(self, connection: int) -> None:
        self._reports.pop(connection, None)


def _log_time_us(leader: Voter, now_us: int) -> int:
    leader.raft.advance(now_us)  # An idle group has not read the host's clock since its last event.
    return leader.time_us
