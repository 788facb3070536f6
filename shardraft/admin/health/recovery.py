"""What ``health`` reports about a forced recovery that was interrupted, or that left keys without a shard."""

from __future__ import annotations

from collections.abc import Sequence

from shardraft.admin.view import ClusterView
from shardraft.placement.state import ClusterState
from shardraft.reporting import named
from shardraft.shards.lineage import SMALL_GAP
from shardraft.shards.marks import DRAIN_LOST, MarkKind
from shardraft.types import HostId, ShardId


def may_be_recovered(view: ClusterView) -> bool:
    """Returns whether a forced recovery may have chosen the ranges of the map. Each one skips ``SMALL_GAP`` epochs."""
    return view.shard_map is not None and view.shard_map.epoch > SMALL_GAP


def unreachable_ranges(view: ClusterView, state: ClusterState | None) -> tuple[str, Sequence[ShardId]] | None:
    """Return why some keys have no shard in the map and the shards concerned, or None if all keys have one."""
    if view.shard_map is None:
        return None
    # A shard with a higher id than the skipped ones comes from a split after the map was read.
    unmapped = [shard.shard for shard in view.shards if view.shard_map.is_undone(shard.shard)]
    if unmapped:
        return (
            f"the keys of {named('shard', unmapped)} are unreachable: a recovery left that range out of the map",
            unmapped,
        )
    if state is not None and state.narrowed:
        reason = f"keys that the map gives to {named('shard', state.narrowed)} are unreachable: the map lacks a split"
        return reason, state.narrowed
    return None


def fenced_hosts(view: ClusterView) -> set[HostId]:
    """Return the hosts that ``recover`` has fenced. The marks of the map also name those that others fenced."""
    marks = view.shard_map.marks if view.shard_map else ()
    fenced = {mark.host for mark in marks if mark.kind is MarkKind.DRAIN and mark.value == DRAIN_LOST}
    return fenced.union(*[reply.fenced for reply in view.hosts]) - {reply.host for reply in view.hosts}
