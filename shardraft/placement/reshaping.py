"""Which shard to split next, and when to suggest switching splits on (docs/splits.md)."""

from __future__ import annotations

from collections import Counter
from typing import Final

from shardraft.placement.state import ClusterState, ShardState
from shardraft.types import HostId

FAIR_SHARE_PERCENT_MAX: Final = 125
"""A shard is too busy above this much of the mean load of a host. The margin keeps noise from splitting even shards."""
DOMINANT_PERCENT_MIN: Final = 67
DOMINANT_BYTES_MIN: Final = 1 << 20
"""A shard holds most of the data if it has this share of it, and at least this much."""


def host_loads(state: ClusterState) -> Counter[HostId] | None:
    """Operations per second at each host's leaders; None while that of any shard is unknown."""
    loads: Counter[HostId] = Counter()
    for shard in state.shards:
        if shard.operations_per_second is None:
            return None
        loads[shard.leader] += shard.operations_per_second
    return loads


def split_boundary(shard: ShardState) -> bytes:
    """Where the planner would split it. Size comes before load."""
    return shard.middle or shard.load_boundary


def reasons_to_split(state: ClusterState, hosts: int) -> list[tuple[ShardState, str]]:
    """The shards that are too large or too busy, the most urgent first. ``hosts`` is how many could share the load."""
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
    """The shard that holds most of the data while reshaping is off, if there is one.

    The only shard of a cluster counts once it is large enough to be split. Nothing is said while a size is unknown.
    """
    if state.is_reshaping or not all(shard.leader for shard in state.shards):
        return None
    largest, split_bytes = max(state.shards, key=lambda shard: shard.size_bytes), state.config.split_bytes
    if largest.size_bytes < (split_bytes if len(state.shards) == 1 else min(split_bytes, DOMINANT_BYTES_MIN)):
        return None
    total_bytes = sum(shard.size_bytes for shard in state.shards)
    return largest if 100 * largest.size_bytes >= DOMINANT_PERCENT_MIN * total_bytes else None


def reshape_advice(state: ClusterState) -> str:
    """The suggestion for a ``dominant_shard``; empty if there is none."""
    shard = dominant_shard(state)
    if shard is None:
        return ""
    percent = 100 * shard.size_bytes // sum(each.size_bytes for each in state.shards)
    return (
        f"shard {shard.shard} holds {percent} % of the data ({size_in_words(shard.size_bytes)}), and reshaping is off: "
        "allow splits with `shardraft reshape --on`"
    )


def size_in_words(size_bytes: int) -> str:
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes >> shift:
            return f"{size_bytes / (1 << shift):.1f}".removesuffix(".0") + f" {unit}"
    return f"{size_bytes} bytes"
