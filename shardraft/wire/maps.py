"""The Cap'n Proto encoding of the shard map, which is the same on the wire and on disk."""

from __future__ import annotations

from typing import Any

from shardraft.shards.keyspace import KeyRange
from shardraft.shards.marks import Mark, MarkKind, newest
from shardraft.shards.shard_map import HostAddress, Partitioning, Shard, ShardMap
from shardraft.shards.splits import decode_splits, encode_splits
from shardraft.types import Member, Membership


def shard_map_bytes(shard_map: ShardMap) -> int:
    """Return an upper bound on the encoded size of ``shard_map``."""
    hosts = sum(40 + 4 * len(host.endpoint) for host in shard_map.hosts)
    shards = sum(
        176 + len(shard.key_range.start) + len(shard.key_range.end) + 32 * len(shard.membership.members)
        for shard in shard_map.shards
    )
    splits = sum(24 + len(split.boundary) for split in shard_map.splits)
    return 176 + hosts + shards + splits + 24 * len(shard_map.marks)


def write_shard_map(builder: Any, shard_map: ShardMap) -> None:
    """Write ``shard_map`` into the builder of a ``ShardMap`` struct."""
    builder.clusterId = shard_map.cluster_id
    builder.epoch = shard_map.epoch
    builder.partitioning = int(shard_map.partitioning)
    builder.slots = shard_map.slots
    for item, host in zip(builder.init("hosts", len(shard_map.hosts)), shard_map.hosts, strict=True):
        item.host = host.host
        item.endpoint = host.endpoint
    for item, shard in zip(builder.init("shards", len(shard_map.shards)), shard_map.shards, strict=True):
        item.shard = shard.shard
        item.start = shard.key_range.start
        item.end = shard.key_range.end
        write_membership(item.init("membership"), shard.membership)
        item.membershipIndex = shard.membership_index
    _write_marks(builder, "marks", [mark for mark in shard_map.marks if mark.kind <= MarkKind.PLANNER_OFF])
    _write_marks(builder, "laterMarks", [mark for mark in shard_map.marks if mark.kind > MarkKind.PLANNER_OFF])
    if shard_map.splits:
        builder.splits = encode_splits(shard_map.splits)


def _write_marks(builder: Any, field: str, marks: list[Mark]) -> None:
    if marks:
        for item, mark in zip(builder.init(field, len(marks)), marks, strict=True):
            item.kind, item.host, item.version, item.value = int(mark.kind), mark.host, mark.version, mark.value


def read_shard_map(reader: Any) -> ShardMap:
    """Decode a ``ShardMap`` struct. Raises one of ``schema.MALFORMED``, also for an unknown partitioning."""
    return ShardMap(
        reader.clusterId,
        reader.epoch,
        Partitioning(reader.partitioning.raw),
        reader.slots,
        tuple(HostAddress(item.host, item.endpoint) for item in reader.hosts),
        tuple(
            Shard(item.shard, KeyRange(item.start, item.end), read_membership(item.membership), item.membershipIndex)
            for item in reader.shards
        ),
        _read_marks(reader),
        decode_splits(reader.splits),
    )


def _read_marks(reader: Any) -> tuple[Mark, ...]:
    marks = [Mark(MarkKind(each.kind), each.host, each.version, each.value) for each in reader.marks]
    later = [Mark(MarkKind(each.kind), each.host, each.version, each.value) for each in reader.laterMarks]
    return newest([*marks, *later]) if later else tuple(marks)


def write_membership(builder: Any, membership: Membership) -> None:
    """Write ``membership`` into the builder of a ``Membership`` struct."""
    for item, member in zip(builder.init("members", len(membership.members)), membership.members, strict=True):
        item.replica = member.replica
        item.host = member.host
    builder.voters = membership.voters
    builder.votersOutgoing = membership.voters_outgoing
    builder.staging = membership.staging
    builder.leaving = membership.leaving


def read_membership(reader: Any) -> Membership:
    """Decode a ``Membership`` struct."""
    return Membership(
        tuple(Member(item.replica, item.host) for item in reader.members),
        tuple(reader.voters),
        tuple(reader.votersOutgoing),
        tuple(reader.staging),
        tuple(reader.leaving),
    )
