"""Which shard to split next, and when to suggest switching splits on (docs/operate/shards.md).

A host's busy time causes a split only of a shard that has two thirds of the host's operations, and was not split within
``split_cooldown_ms``. A snapshot transfer ends the busy period. Busy time is measured as the main thread's CPU
time, so that other processes cause no split.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from shardraft.placement.state import ClusterState, ShardState
from shardraft.reporting import counted, size_in_words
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


def reasons_to_split(state: ClusterState, available: Sequence[HostId]) -> list[tuple[ShardState, str]]:
    """Return the shards that are too large or too busy, each with the reason, most urgent first.

    Of the ``available`` hosts, those with the highest leader priority could share the load.
    """
    config = state.config
    large = [shard for shard in state.shards if shard.measured_bytes >= config.split_bytes]
    limit = size_in_words(config.split_bytes)
    reasons = [
        (shard, f"it holds {size_in_words(shard.measured_bytes)}, and split_bytes is {limit}")
        for shard in sorted(large, key=lambda shard: -shard.measured_bytes)
    ]
    priority = max((state.hosts[host].leader_priority for host in available), default=0)
    hosts = [host for host in available if state.hosts[host].leader_priority == priority]
    loads = host_loads(state)
    if loads is None or not hosts:
        return reasons
    fair_share = loads.total() // len(hosts)
    for shard in sorted(state.shards, key=lambda shard: -(shard.operations_per_second or 0)):
        load = shard.operations_per_second or 0
        is_busy = loads[shard.leader] >= config.busy_operations_per_second
        if is_busy and 100 * load > FAIR_SHARE_PERCENT_MAX * fair_share and shard not in large:
            reasons.append((shard, f"it serves {load:,} operations/s, and a fair share of a host is {fair_share:,}"))
    listed = {shard.shard for shard, _ in reasons}
    return reasons + [each for each in _saturating_shards(state, hosts, loads) if each[0].shard not in listed]


def _saturating_shards(
    state: ClusterState, hosts: Sequence[HostId], loads: Counter[HostId]
) -> list[tuple[ShardState, str]]:
    """Return the shards that keep their leader's host busy, busiest host first, while another host could lead a half.

    More shards make batches smaller, so busy time justifies at most one shard per host. A shard must have most of its
    host's load, because otherwise moving leaders helps as much. The halves of a recent split first get time to move.
    """
    leaders = {shard.leader for shard in state.shards}
    spare = [host for host in hosts if host not in leaders and state.hosts[host].busy_percent is not None]
    if len(state.shards) >= len(hosts) or all(map(state.has_high_busy_share, spare)):
        return []
    percents = {host: each.sustained_percent for host, each in state.hosts.items()}
    return [
        (
            shard,
            f"it keeps host {shard.leader} busy {percents[shard.leader]} % of the time, and other hosts lead nothing",
        )
        for shard in sorted(state.shards, key=lambda shard: -percents[shard.leader])
        if percents[shard.leader] >= state.config.busy_percent and not shard.together_ms
        if 100 * (shard.operations_per_second or 0) >= DOMINANT_PERCENT_MIN * loads[shard.leader] > 0
    ]


def surplus_hosts(state: ClusterState) -> int:
    """Return by how many the hosts that are neither drained nor dead outnumber the shards."""
    staying = [host for host, each in state.hosts.items() if not each.drain and not state.is_dead(host)]
    return max(0, len(staying) - len(state.shards))


def surplus_advice(state: ClusterState) -> str:
    """Return the advice to add shards if hosts outnumber them, else an empty string."""
    surplus, shards = surplus_hosts(state), len(state.shards)
    if not surplus:
        return ""
    return (
        f"{shards + surplus} hosts outnumber the {counted(shards, 'shard')}, so {counted(surplus, 'host')} cannot "
        "lead: if the leaders are busy, add shards with `shardraft split`, up to one per host"
    )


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
