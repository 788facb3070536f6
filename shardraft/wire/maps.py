"""The Cap'n Proto encoding of the shard map, which is the same on the wire and on disk."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

from shardraft.shards.keyspace import KeyRange
from shardraft.shards.labels import HostLabel
from shardraft.shards.marks import EXPECTATION_KINDS, Mark, MarkKind, expectation_marks, newest
from shardraft.shards.removals import Removal
from shardraft.shards.shard_map import HostAddress, Partitioning, Shard, ShardMap
from shardraft.shards.splits import decode_splits, encode_splits
from shardraft.types import Member, Membership
from shardraft.wire.schema import load, open_message
from shardraft.wire.thread_switch import allow_thread_switch

UNCACHED_SHARDS_MAX: Final = 32
"""The decoder remembers the last map with more shards. Routers request it every few seconds, but it rarely changes."""
_KNOWN_EXPECTATIONS: Final = frozenset([int(kind) for kind in EXPECTATION_KINDS])


def shard_map_bytes(shard_map: ShardMap) -> int:
    """Return an upper bound on the encoded size of ``shard_map``."""
    hosts = sum(40 + 4 * len(host.endpoint) for host in shard_map.hosts)
    shards = sum(
        176 + len(shard.key_range.start) + len(shard.key_range.end) + 32 * len(shard.membership.members)
        for shard in shard_map.shards
    )
    splits = sum(24 + len(split.boundary) for split in shard_map.splits)
    labels = sum(40 + 4 * len(label.domain) for label in shard_map.labels)
    return 224 + hosts + shards + splits + labels + 24 * len(shard_map.marks) + 16 * len(shard_map.removals)


def write_shard_map(builder: Any, shard_map: ShardMap) -> None:
    """Write ``shard_map`` into the builder of a ``ShardMap`` struct."""
    builder.clusterId = shard_map.cluster_id
    builder.epoch = shard_map.epoch
    builder.partitioning = int(shard_map.partitioning)
    builder.slots = shard_map.slots
    for item, host in zip(builder.init("hosts", len(shard_map.hosts)), shard_map.hosts, strict=True):
        item.host = host.host
        item.endpoint = host.endpoint
    builder.shards = _encoded_shards(shard_map.shards)
    _write_marks(builder, "marks", [mark for mark in shard_map.marks if mark.kind <= MarkKind.PLANNER_OFF])
    _write_marks(builder, "laterMarks", [mark for mark in shard_map.marks if mark.kind is MarkKind.RESHAPE])
    _write_marks(builder, "expectations", expectation_marks(shard_map.marks))
    if shard_map.splits:
        builder.splits = encode_splits(shard_map.splits)
    if shard_map.labels:
        for item, label in zip(builder.init("labels", len(shard_map.labels)), shard_map.labels, strict=True):
            item.host, item.version = label.host, label.version
            item.domain, item.leaderPriority = label.domain, label.leader_priority
    if shard_map.removals:
        for item, removal in zip(builder.init("removals", len(shard_map.removals)), shard_map.removals, strict=True):
            item.host, item.version = removal.host, removal.version


def _write_shards(builder: Any, shards: tuple[Shard, ...]) -> None:
    for item, shard in zip(builder.init("shards", len(shards)), shards, strict=True):
        item.shard = shard.shard
        item.start = shard.key_range.start
        item.end = shard.key_range.end
        write_membership(item.init("membership"), shard.membership)
        item.membershipIndex = shard.membership_index


@lru_cache(maxsize=1)
def _encoded_shards(shards: tuple[Shard, ...]) -> Any:
    """Return the encoded list. Each new router requests it, and copying it costs much less than encoding it."""
    message = load("common").ShardMap.new_message()
    _write_shards(message, shards)
    return message.as_reader().shards


def _write_marks(builder: Any, field: str, marks: list[Mark]) -> None:
    if marks:
        for item, mark in zip(builder.init(field, len(marks)), marks, strict=True):
            item.kind, item.host, item.version, item.value = int(mark.kind), mark.host, mark.version, mark.value


def read_shard_map(reader: Any) -> ShardMap:
    """Decode a ``ShardMap`` struct. Raises one of ``schema.MALFORMED``, also for an unknown partitioning."""
    if len(reader.shards) > UNCACHED_SHARDS_MAX:
        # Copy by assignment: pycapnp's ``as_builder`` and ``total_size`` abort the process on a malformed struct.
        holder = load("client").MapReply.new_message()
        holder.shardMap = reader
        return _decoded_map(holder.to_bytes())
    return _read_map(reader)


@lru_cache(maxsize=1)
def _decoded_map(message: bytes) -> ShardMap:
    return _read_map(open_message(load("client").MapReply, message).shardMap)


def _read_map(reader: Any) -> ShardMap:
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
        tuple(HostLabel(item.host, item.version, item.domain, item.leaderPriority) for item in reader.labels),
        tuple(Removal(item.host, item.version) for item in reader.removals),
    )


def _read_marks(reader: Any) -> tuple[Mark, ...]:
    marks = [Mark(MarkKind(each.kind), each.host, each.version, each.value) for each in reader.marks]
    # A kind of a later version must not make the whole map unreadable.
    known = [each for each in reader.expectations if each.kind in _KNOWN_EXPECTATIONS]
    later = [Mark(MarkKind(each.kind), each.host, each.version, each.value) for each in [*reader.laterMarks, *known]]
    return newest([*marks, *later]) if later else tuple(marks)


def write_membership(builder: Any, membership: Membership) -> None:
    """Write ``membership`` into the builder of a ``Membership`` struct."""
    allow_thread_switch()  # Every message that lists shards has one of these for each.
    for item, member in zip(builder.init("members", len(membership.members)), membership.members, strict=True):
        item.replica = member.replica
        item.host = member.host
    builder.voters = membership.voters
    builder.votersOutgoing = membership.voters_outgoing
    builder.staging = membership.staging
    builder.leaving = membership.leaving


def read_membership(reader: Any) -> Membership:
    """Decode a ``Membership`` struct."""
    allow_thread_switch()
    return Membership(
        tuple(Member(item.replica, item.host) for item in reader.members),
        tuple(reader.voters),
        tuple(reader.votersOutgoing),
        tuple(reader.staging),
        tuple(reader.leaving),
    )
