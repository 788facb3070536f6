"""The number of voters that a cluster's shards should have, for the health verdict and for ``member remove``."""

from __future__ import annotations

from collections.abc import Iterator

from shardraft.admin.view import ClusterView
from shardraft.placement.draft import VOTERS
from shardraft.requests.admin import named
from shardraft.shards.marks import MarkKind
from shardraft.types import NO_HOST, HostId, ShardId


def intended_voters(view: ClusterView) -> int:
    """Return ``VOTERS`` if the cluster has several hosts or once had that many, and otherwise 1.

    A host that was removed or fenced leaves the shard map, but its drain mark stays.
    """
    hosts = {host for shard in view.shards for host in shard.hosts}
    if view.shard_map is not None:
        hosts.update(each.host for each in view.shard_map.hosts)
    marks = () if view.shard_map is None else view.shard_map.marks
    drained = {mark.host for mark in marks if mark.kind is MarkKind.DRAIN}
    return VOTERS if len(hosts - drained) > 1 or len(hosts | drained) >= VOTERS else 1


def shortages(view: ClusterView, without: HostId = NO_HOST) -> Iterator[tuple[list[ShardId], str]]:
    """Yield each group of shards with too few voters, and a description such as "1 voter instead of 3: ...".

    With ``without``, yield the shards that would have too few voters after the removal of that host.
    """
    counts = {
        shard.shard: len(set(shard.voters) - {without})
        for shard in view.shards
        if without == NO_HOST or without in shard.voters
    }
    if intended_voters(view) > 1 and (single := [shard for shard, count in counts.items() if count == 1]):
        yield single, f"1 voter instead of {VOTERS}, so the loss of that host loses the data"
    if pairs := [shard for shard, count in counts.items() if count == 2]:
        yield pairs, "2 voters, so the failure of either host stops all writes"


def removal_warnings(view: ClusterView, host: HostId, shard: ShardId | None) -> Iterator[str]:
    """Yield the warnings for removing ``host`` from ``shard``, or from all shards if that is None."""
    for shards, shortage in shortages(view, host):
        if affected := [each for each in shards if shard in (None, each)]:
            yield (
                f"warning: without host {host}, {named('shard', affected)} will have {shortage}; "
                "to keep the number of voters, use shardraft member replace, or add a host afterwards"
            )
