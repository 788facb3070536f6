"""Chooses the shard map that a forced recovery continues with (docs/protocol.md, "Lineage").

A split is preserved if any survivor or the backup has a record of it. A split that only the lost hosts carried out is
undone: the parent gets its whole range back. Every shard is then recovered with its range in the resulting map.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import attrs

from shardraft.admin.inventory import Inventory, take_inventory
from shardraft.admin.operations import ATTEMPT_MS, request_leader
from shardraft.admin.procedure import Procedure, Sleep, new_deadline, now, request_all, request_one
from shardraft.errors import Conflict, Unavailable
from shardraft.placement.splits import finishing_request
from shardraft.requests import AddressReply
from shardraft.requests.placement import HostReport, HostReportRequest, PushMapRequest, latest_intent
from shardraft.requests.recovery import ReplicaInfo
from shardraft.shards.lineage import SMALL_GAP
from shardraft.shards.shard_map import ShardMap
from shardraft.shards.splits import SPLITS_LEVEL, Split
from shardraft.types import ShardId

POLL_US: Final = 50_000


def settled_inventory(endpoints: Sequence[str], serving: Sequence[ShardId] = ()) -> Procedure[Inventory]:
    """Poll the state of all replicas until no split is in progress, and return the last inventory.

    A split is in progress if it is committed but unfinished, or if it is in the log of a shard in ``serving``, the
    shards that still have a quorum. Raises ``Unavailable`` after the caller's timeout.
    """
    deadline_us = 0
    while True:
        found = yield from take_inventory(endpoints)
        busy = [each for each in found.holdings if _is_splitting(each, found.shard_map, serving)]
        if not busy:
            return found
        deadline_us = deadline_us or (yield from new_deadline())
        if (yield from now()) >= deadline_us:
            name = found.nodes[busy[0].host].name
            raise Unavailable(f"{name} does not finish splitting shard {busy[0].shard}: check its log, then retry")
        yield Sleep(POLL_US)


def final_inventory(before: Inventory, serving: Sequence[ShardId]) -> Procedure[Inventory]:
    """Return the inventory of replicas that the recovery is based on. The caller must have put a hold on splits.

    A host loses that hold when it restarts. So a recorded split of a shard in ``serving``, the shards that still have a
    quorum, is finished or cancelled first. If the split ran after the inventory, it would give keys to a shard that the
    recovered shard map does not have.
    """
    replies: list[HostReport] = []
    if before.shard_map.may_split:
        outcomes = yield from request_all([before.nodes[host].endpoint for host in before.hosts], HostReportRequest(0))
        replies = [each for each in outcomes if isinstance(each, HostReport)]
    request = finishing_request(replies, ATTEMPT_MS)
    if request is not None and request.shard in serving:
        with suppress(Conflict):  # The expected outcome: the hold makes the leader cancel the split.
            yield from request_leader(request.shard, request, before.shard_map)
    epochs = [each.epoch for each in latest_intent(replies)]
    epochs += [each.epoch for reply in replies for each in reply.replicas]
    found = yield from settled_inventory(before.endpoints, serving)
    return attrs.evolve(found, used_epoch=max(epochs, default=0))


def _is_splitting(holding: ReplicaInfo, shard_map: ShardMap, serving: Sequence[ShardId]) -> bool:
    if holding.split_index:
        return holding.split_index <= holding.commit_index or holding.shard in serving
    # If the map lacks a voter's shard, a split created the shard after the map was read. Learners are exempt, because
    # only they can be left with a shard whose split was undone.
    return bool(holding.replica) and shard_map.shard_by_id(holding.shard) is None


def recovered_map(found: Inventory, backup_map: ShardMap | None, holdings: Sequence[ReplicaInfo]) -> ShardMap:
    """Return the shard map for the recovered cluster.

    It has the newest known key ranges, and an epoch above any that the lost hosts may have announced.
    """
    known = found.shard_map
    newest = known if backup_map is None or backup_map.epoch <= known.epoch else backup_map
    level = max(node.map_reply.feature_level for node in found.nodes.values())
    if not newest.splits and not (newest.may_split and level >= SPLITS_LEVEL):
        return known  # No shard can have been split, and hosts below SPLITS_LEVEL would refuse a new epoch.
    shard_map = known.with_splits(newest.splits, max(newest.epoch, found.used_epoch) + SMALL_GAP)
    for shard in shard_map.shards:
        best = max([each for each in holdings if each.shard == shard.shard], key=lambda each: each.rank, default=None)
        if best is not None and best.end and not best.covers(shard.key_range):
            # The replica installed a snapshot from after a split that no map records. Add a shard for the keys that it
            # no longer covers.
            split = Split(shard_map.epoch + 1, shard.shard, shard_map.next_shard, best.end)
            shard_map = shard_map.with_splits((*shard_map.splits, split))
    return shard_map


def push_ranges(found: Inventory, shard_map: ShardMap) -> Procedure[None]:
    """Send the ranges of ``shard_map`` to every host that has an older epoch.

    Each host keeps the memberships of its own map, because newer memberships could make it delete a replica.
    """
    for host in found.hosts:
        node = found.nodes[host]
        own = node.map_reply.shard_map
        if own.epoch < shard_map.epoch:
            request = PushMapRequest(0, own.with_splits(shard_map.splits, shard_map.epoch))
            yield from request_one(node.endpoint, request, AddressReply)
