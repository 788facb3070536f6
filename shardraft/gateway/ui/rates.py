"""Throughput, from the counters in two consecutive cluster views."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.admin.view import ClusterView
from shardraft.types import HostId, ShardId

_REJECTIONS: Final = ("requests_overloaded_total", "requests_timed_out_total")
_COUNTERS: Final = ("read_requests_total", "log_sync_us_sum", "log_sync_us_count", *_REJECTIONS)


@attrs.frozen(slots=True)
class Rates:
    """Events per second, and the mean log sync time. A shard or process whose rate is unknown has no entry."""

    writes: dict[ShardId, float] = attrs.field(factory=dict)
    reads: dict[HostId, float] = attrs.field(factory=dict)
    rejections: dict[HostId, float] = attrs.field(factory=dict)
    sync_ms: float | None = None

    def totals(self, view: ClusterView) -> dict[str, object]:
        """Return one data point for the charts. ``partial`` lists the totals that omit some shard or process."""
        processes = len(view.processes) + len(view.unreachable)
        series = {
            "writes": (self.writes, len(view.shards)),
            "reads": (self.reads, processes),
            "rejections": (self.rejections, processes),
        }
        return {
            **{name: round(sum(rates.values()), 2) if rates else None for name, (rates, _) in series.items()},
            "sync_ms": self.sync_ms,
            "partial": [name for name, (rates, expected) in series.items() if len(rates) < expected],
        }


def rates_between(before: ClusterView, after: ClusterView) -> Rates:
    """Compute the rates between two views.

    Each process's interval is measured by its own uptime, so time spent waiting for a hung host does not distort the
    rates.
    """
    earlier = {reply.host: reply for reply in before.processes}
    seconds: dict[HostId, float] = {}
    counts: dict[HostId, dict[str, int]] = {}
    for reply in after.processes:
        previous = earlier.get(reply.host)
        if previous is None or previous.uptime_ms >= reply.uptime_ms:
            continue
        old, new = dict(previous.counters), dict(reply.counters)
        growth: dict[str, int] = {name: new[name] - old[name] for name in _COUNTERS if name in old and name in new}
        if len(growth) == len(_COUNTERS) and min(growth.values()) >= 0:  # A restart resets the counters.
            seconds[reply.host] = (reply.uptime_ms - previous.uptime_ms) / 1000
            counts[reply.host] = growth
    revisions = {shard.shard: shard.revision for shard in before.shards if shard.leader}
    voters = [counts[reply.host] for reply in after.hosts if reply.host in counts]
    syncs = sum(each["log_sync_us_count"] for each in voters)
    return Rates(
        writes={
            shard.shard: round((shard.revision - revisions[shard.shard]) / seconds[shard.leader], 2)
            for shard in after.shards
            if shard.leader in seconds and shard.shard in revisions and shard.revision >= revisions[shard.shard]
        },
        reads={host: each["read_requests_total"] / seconds[host] for host, each in counts.items()},
        rejections={host: sum(each[name] for name in _REJECTIONS) / seconds[host] for host, each in counts.items()},
        sync_ms=round(sum(each["log_sync_us_sum"] for each in voters) / syncs / 1000, 3) if syncs else None,
    )
