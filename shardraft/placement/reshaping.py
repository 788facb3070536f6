"""Which shard to split next, and when to suggest switching splits on (docs/splits.md)."""

from __future__ import annotations

from collections import Counter
from typing import Final

from shardraft.placement.state import ClusterState, ShardState
from shardraft.reporting import size_in_words
from shardraft.types import HostId

FAIR_SHARE_PERCENT_MAX: Final = 125
"""A shard is too busy, and should be split, if its load exceeds this percentage of the mean load per host.

The margin above 100 keeps random fluctuations from causing splits of evenly loaded shards.
"""
DOMINANT_PERCENT_MIN: Final = 67
DOMINANT_BYTES_MIN: Final = 1 << 20
"""The minimum size of a *dominant* shard, one that holds at least ``DOMINANT_PERCENT_MIN`` of the cluster's data.

Operators are advised to turn reshaping on if there is such a shard.
"""


def host_loads(state: ClusterState) -> Counter[HostId] | None:
    """Return each host's operations per second as a leader, or None if the load of any shard is unknown."""
    loads: Counter[HostId] = Counter()
    for shard in state.shards:
        if shard.operations_per_second is None:
            return None
        loads[shard.leader] += shard.operations_per_second
    return loads


def split_boundary(shard: ShardState) -> bytes:
    """Return the routing key at which the planner would split the shard; empty if there is none.

    The key that halves the shard's size takes precedence over the key that halves its load.
    """
    return shard.middle or shard.load_boundary


def reasons_to_split(state: ClusterState, hosts: int) -> list[tuple[ShardState, str]]:
    """Return the shards that are too large or too busy, each with the reason, most urgent first.

    ``hosts`` is the number of hosts that could share the load.
    """
    config = state.config
    large = [shard for shard in state.shards if shard.measured_bytes >= config.split_bytes]
    limit = size_in_words(config.split_bytes)
    reasons = [
        (shard, f"it holds {size_in_words(shard.measured_bytes)}, and split_bytes is {limit}")
        for shard in sorted(large, key=lambda shard: -shard.measured_bytes)
    ]
    loads = host_loads(state)
    if loads is None or not hosts:
        return reasons
    fair_share = loads.total() // hosts
    for shard in sorted(state.shards, key=lambda shard: -(shard.operations_per_second or 0)):
        load = shard.operations_per_second or 0
        is_busy = loads[shard.leader] >= config.busy_operations_per_second
        if is_busy and 100 * load > FAIR_SHARE_PERCENT_MAX * fair_share and shard not in large:
            reasons.append((shard, f"it serves {load:,} operations/s, and a fair share of a host is {fair_share:,}"))
    return reasons


def dominant_shard(state: ClusterState) -> ShardState | None:
    """Return the shard that holds most of the data while reshaping is off, or None.

    A cluster's only shard qualifies once it is large enough to be split. Returns None if any shard has no leader,
    because its size is then unknown.
    """
    if state.is_reshaping or not all(shard.leader for shard in state.shards):
        return None
    largest, split_bytes = max(state.shards, key=lambda shard: shard.size_bytes), state.config.split_bytes
    if largest.size_bytes < (split_bytes if len(state.shards) == 1 else min(split_bytes, DOMINANT_BYTES_MIN)):
        return None
    total_bytes = sum(shard.size_bytes for shard in state.shards)
    return largest if 100 * largest.size_bytes >= DOMINANT_PERCENT_MIN * total_bytes else None


def reshape_advice(state: ClusterState) -> str:
    """Return the advice to turn reshaping on if there is a ``dominant_shard``, else an empty string."""
    shard = dominant_shard(state)
    if shard is None:
        return ""
    percent = 100 * shard.size_bytes // sum(each.size_bytes for each in state.shards)
    return (
        f"shard {shard.shard} holds {percent} % of the data ({size_in_words(shard.size_bytes)}), and reshaping is off: "
        "allow splits with `shardraft reshape --on`"
    )
