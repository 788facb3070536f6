"""Throughput, latency and CPU use, from the counters in two consecutive cluster views."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

import attrs

from shardraft.admin.view import ClusterView
from shardraft.types import HostId, ShardId

_REJECTIONS: Final = ("requests_overloaded_total", "requests_timed_out_total")
_COUNTERS: Final = ("read_requests_total", "log_sync_us_sum", "log_sync_us_count", *_REJECTIONS)
_LATENCIES: Final = ("write_latency", "read_latency")


@attrs.frozen(slots=True)
class Latency:
    """The latency of the requests that ``processes`` hosts and learners answered. None if they answered none."""

    processes: int = 0
    median_ms: float | None = None
    p99_ms: float | None = None


@attrs.frozen(slots=True)
class Rates:
    """Events per second, durations and CPU use. A shard or process whose rate is unknown has no entry."""

    writes: dict[ShardId, float] = attrs.field(factory=dict)
    reads: dict[HostId, float] = attrs.field(factory=dict)
    rejections: dict[HostId, float] = attrs.field(factory=dict)
    sync_ms: float | None = None
    latencies: dict[str, Latency] = attrs.field(factory=lambda: dict.fromkeys(_LATENCIES, Latency()))
    cpu_percent: dict[HostId, float] = attrs.field(factory=dict)
    """The CPU use of each process. 100 is one core."""
    busy_percent: dict[HostId, float] = attrs.field(factory=dict)
    """The share of the time for which each main loop was busy."""

    def totals(self, view: ClusterView) -> dict[str, object]:
        """Return one data point for the charts.

        ``partial`` lists the values that omit some shard or process. ``idle`` lists the durations that are None because
        nothing happened, and not because they are unknown.
        """
        processes = len(view.processes) + len(view.unreachable)
        series = {
            "writes": (self.writes, len(view.shards)),
            "reads": (self.reads, processes),
            "rejections": (self.rejections, processes),
        }
        point: dict[str, object] = {"sync_ms": self.sync_ms}
        point |= {name: round(sum(rates.values()), 2) if rates else None for name, (rates, _) in series.items()}
        partial = [name for name, (rates, expected) in series.items() if len(rates) < expected]
        idle = ["sync_ms"] if self.sync_ms is None and point["writes"] == 0 else []
        for name, latency in self.latencies.items():
            point |= {f"{name}_median_ms": latency.median_ms, f"{name}_p99_ms": latency.p99_ms}
            if latency.processes < processes:
                partial.append(name)
            if latency.processes and latency.median_ms is None:
                idle.append(name)
        return point | {"partial": partial, "idle": idle}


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
        growth: dict[str, int] = {name: new[name] - old[name] for name in new if name in old}
        if all(growth.get(name, -1) >= 0 for name in _COUNTERS):  # A restart resets the counters.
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
        latencies={name: _latency(name, counts.values()) for name in _LATENCIES},
        cpu_percent=_percent_of_time("process_cpu_us", counts),
        busy_percent=_percent_of_time("process_busy_us", counts),
    )


def _percent_of_time(counter: str, counts: Mapping[HostId, Mapping[str, int]]) -> dict[HostId, float]:
    return {
        host: round(100 * each[counter] / each["process_measured_us"], 1)
        for host, each in counts.items()
        if each.get("process_measured_us", 0) > 0 and each.get(counter, -1) >= 0
    }


def buckets_of(histogram: str, counters: Mapping[str, int]) -> dict[int, int]:
    """Return the cumulative counts of a histogram by their upper bounds in microseconds, or nothing if it is absent."""
    prefix = f"{histogram}_us_le_"
    return {int(name.removeprefix(prefix)): count for name, count in counters.items() if name.startswith(prefix)}


def _latency(histogram: str, growths: Collection[dict[str, int]]) -> Latency:
    """Compute the latency from the growth of each process's counters."""
    buckets: Counter[int] = Counter()
    processes = total = 0
    for growth in growths:
        own = buckets_of(histogram, growth)
        if own and min(own.values()) >= 0:
            buckets.update(own)
            processes += 1
            total += growth[f"{histogram}_us_count"]
    if total <= 0:
        return Latency(processes)
    return Latency(processes, _quantile_ms(buckets, 0.5 * total), _quantile_ms(buckets, 0.99 * total))


def _quantile_ms(buckets: dict[int, int], rank: float) -> float:
    """Estimate the duration at ``rank`` in cumulative ``buckets``. It interpolates like Prometheus."""
    low_us = below = 0
    for high_us, count in sorted(buckets.items()):
        if count >= rank:
            return round((low_us + (high_us - low_us) * (rank - below) / (count - below)) / 1000, 3)
        low_us, below = high_us, count
    return low_us / 1000
