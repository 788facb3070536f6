"""A host's counters since it started, which its status reply and ``/metrics`` report by name.

Names follow Prometheus: monotonic counters end in ``_total``. Nothing is counted per operation, only per request or per
turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.errors import ErrorCode, ShardraftError
from shardraft.host.turn import (
    HostLogEvent,
    InstallSnapshot,
    ShardSplit,
    SnapshotCommand,
    SnapshotImpossible,
    SpoolSnapshot,
    StageChunk,
)
from shardraft.raft.ready import BecameLeader, Campaigned, Reconfigured, Truncated

SYNC_BUCKETS: Final = 18
SYNC_US_FIRST: Final = 125
"""The upper bound of the first bucket in the histogram of log sync times. Each further bucket doubles it."""

OUTDATED_BACKUP_US: Final = 24 * 3600 * 1_000_000
"""How long the status keeps reporting that a client of an older version has made a backup."""

_EVENTS: Final[dict[type, str]] = {
    Campaigned: "raft_campaigns_total",
    BecameLeader: "raft_elections_won_total",
    Reconfigured: "raft_reconfigurations_total",
    Truncated: "log_truncations_total",
    SpoolSnapshot: "copies_made_total",
    InstallSnapshot: "copies_received_total",
    StageChunk: "copy_chunks_received_total",
    SnapshotImpossible: "copies_failed_total",
    ShardSplit: "shard_splits_total",
}
_REFUSALS: Final[dict[ErrorCode, str]] = {
    ErrorCode.NOT_LEADER: "requests_redirected_total",
    ErrorCode.WRONG_SHARD: "requests_redirected_total",
    ErrorCode.OVERLOADED: "requests_overloaded_total",
    ErrorCode.DEADLINE_EXCEEDED: "requests_timed_out_total",
    ErrorCode.TOO_STALE: "requests_too_stale_total",
    ErrorCode.NOT_YET: "requests_too_stale_total",
}
_OTHER_REFUSAL: Final = "requests_refused_total"


class Counters:
    """The counters of one host. Frequently updated counters are attributes; the others are in a dictionary."""

    def __init__(self) -> None:
        self.write_requests = 0
        self.read_requests = 0
        self.flushes = 0
        self.splits_cancelled = 0
        self.planned_splits = 0
        self.planned_transfers = 0
        self.planned_moves = 0
        self.outdated_backup_us: int | None = None
        self.tls_gauges: dict[str, int] = {}
        """Gauges about TLS, which the server sets if it has certificates."""
        self._sync_us = 0
        self._syncs = [0] * (SYNC_BUCKETS + 1)
        self._rare = dict.fromkeys([*_EVENTS.values(), *_REFUSALS.values(), _OTHER_REFUSAL], 0)

    def synced(self, took_us: int) -> None:
        """Record that a log batch became durable ``took_us`` after it was submitted."""
        bucket = 0
        while bucket < SYNC_BUCKETS and took_us > SYNC_US_FIRST << bucket:
            bucket += 1
        self._syncs[bucket] += 1
        self._sync_us += max(0, took_us)

    def happened(self, events: Sequence[HostLogEvent | SnapshotCommand]) -> None:
        for event in events:
            name = _EVENTS.get(type(event))
            if name is not None:
                self._rare[name] += 1

    def refused(self, error: ShardraftError) -> None:
        self._rare[_REFUSALS.get(error.code, _OTHER_REFUSAL)] += 1

    def had_outdated_backup(self, now_us: int) -> bool:
        return self.outdated_backup_us is not None and now_us - self.outdated_backup_us < OUTDATED_BACKUP_US

    def named(self, gauges: dict[str, int]) -> tuple[tuple[str, int], ...]:
        """Return all counters and ``gauges`` as (name, value) pairs.

        The histogram is cumulative: ``log_sync_us_le_N`` counts every sync of at most N microseconds.
        """
        named = {
            "write_requests_total": self.write_requests,
            "read_requests_total": self.read_requests,
            "state_flushes_total": self.flushes,
            "shard_splits_cancelled_total": self.splits_cancelled,
            "planner_splits_total": self.planned_splits,
            "planner_transfers_total": self.planned_transfers,
            "planner_moves_total": self.planned_moves,
            "log_sync_us_sum": self._sync_us,
            "log_sync_us_count": sum(self._syncs),
        }
        for bucket in range(SYNC_BUCKETS):
            named[f"log_sync_us_le_{SYNC_US_FIRST << bucket}"] = sum(self._syncs[: bucket + 1])
        named.update(self._rare)
        named.update(gauges)
        named.update(self.tls_gauges)
        return tuple(named.items())
