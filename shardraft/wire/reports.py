"""The codecs for ``PushMapRequest`` and ``HostReport`` (``tellMap`` and ``survey`` in ``schema/client.capnp``)."""

from __future__ import annotations

from typing import Any

from shardraft.config import PlannerConfig
from shardraft.requests.placement import (
    FailedMove,
    HostReport,
    LastContact,
    PushMapRequest,
    ReplicaReport,
)
from shardraft.shards.splits import decode_splits, encode_splits
from shardraft.wire.maps import read_membership, read_shard_map, shard_map_bytes, write_membership, write_shard_map
from shardraft.wire.schema import load


def encode_push_map(request: PushMapRequest) -> bytes:
    """Encode ``request`` as one framed, single-segment message."""
    message = load("client").Request.new_message(24 + shard_map_bytes(request.shard_map) // 8)
    write_shard_map(message.init("tellMap"), request.shard_map)
    message.requestId = request.request_id
    framed: bytes = message.to_bytes()
    return framed


def decode_push_map(request_id: int, message: Any) -> PushMapRequest:
    return PushMapRequest(request_id, read_shard_map(message.tellMap))


def encode_report(reply: HostReport) -> bytes:
    """Encode ``reply`` as one framed, single-segment message."""
    words = sum([33 + 4 * len(each.membership.members) + 3 * len(each.followers) for each in reply.replicas])
    words += 3 * (len(reply.heard) + len(reply.setbacks)) + len(reply.domain) + shard_map_bytes(reply.shard_map) // 8
    intent = encode_splits(reply.intent)
    words += len(intent) // 8 + sum([_split_words(each) for each in reply.replicas])
    message = load("client").Reply.new_message(84 + words)
    message.requestId = reply.request_id
    body = message.init("survey")
    body.host, body.uptimeMs, body.domain = reply.host, reply.uptime_ms, reply.domain
    body.diskBytes, body.freeBytes, body.manualMs = reply.disk_bytes, reply.free_bytes, reply.manual_ms
    body.intent, body.level = intent, reply.level
    body.leaderPriority = reply.leader_priority
    body.busyPercent = -1 if reply.busy_percent is None else reply.busy_percent
    body.sustainedPercent = reply.sustained_percent
    body.isThrottled, body.hasSlowDisk = reply.is_throttled, reply.has_slow_disk
    body.storesRemovals = body.storesExpectations = True
    write_shard_map(body.init("shardMap"), reply.shard_map)
    _write_config(body.init("config"), reply.config)
    for builder, report in zip(body.init("replicas", len(reply.replicas)), reply.replicas, strict=True):
        _write_report(builder, report)
    _write_contacts(body.init("heard", len(reply.heard)), reply.heard)
    for builder, failed_move in zip(body.init("setbacks", len(reply.setbacks)), reply.setbacks, strict=True):
        builder.host, builder.times, builder.agoMs = failed_move.host, failed_move.times, failed_move.ago_ms
    framed: bytes = message.to_bytes()
    return framed


def _split_words(report: ReplicaReport) -> int:
    return 12 + (len(report.end) + len(report.middle) + len(report.load_boundary)) // 8


def decode_report(request_id: int, reader: Any) -> HostReport:
    """Decode a host report from a ``SurveyReply`` struct. Raises one of ``schema.MALFORMED``."""
    return HostReport(
        request_id,
        reader.host,
        reader.uptimeMs,
        reader.domain,
        reader.diskBytes,
        reader.freeBytes,
        reader.manualMs,
        read_shard_map(reader.shardMap),
        _read_config(reader.config),
        tuple([_read_report(each) for each in reader.replicas]),
        _read_contacts(reader.heard),
        tuple([FailedMove(each.host, max(1, each.times), each.agoMs) for each in reader.setbacks]),
        decode_splits(reader.intent),
        reader.level,
        reader.leaderPriority,
        None if reader.busyPercent < 0 else reader.busyPercent,
        reader.sustainedPercent,
        reader.isThrottled,
        reader.hasSlowDisk,
    )


def _write_config(builder: Any, config: PlannerConfig) -> None:
    builder.deadAfterMs, builder.calmMs, builder.settleMs = (
        config.dead_after_ms,
        config.suspect_after_ms,
        config.settle_ms,
    )
    builder.patienceMs, builder.avoidMs, builder.manualMs = (
        config.move_timeout_ms,
        config.target_backoff_ms,
        config.manual_ms,
    )
    builder.movesMax, builder.freeBytesMin = config.moves_max, config.free_bytes_min
    builder.lookMs, builder.restMs = config.poll_ms, config.idle_poll_ms
    builder.splitBytes, builder.togetherMs = config.split_bytes, config.split_cooldown_ms
    builder.loadWindowMs, builder.busyOperationsPerSecond = config.load_window_ms, config.busy_operations_per_second
    builder.busyPercent = config.busy_percent


def _read_config(reader: Any) -> PlannerConfig:
    return PlannerConfig(
        dead_after_ms=reader.deadAfterMs,
        suspect_after_ms=reader.calmMs,
        settle_ms=reader.settleMs,
        move_timeout_ms=reader.patienceMs,
        target_backoff_ms=reader.avoidMs,
        manual_ms=reader.manualMs,
        moves_max=reader.movesMax,
        free_bytes_min=reader.freeBytesMin,
        poll_ms=reader.lookMs,
        idle_poll_ms=reader.restMs,
        split_bytes=reader.splitBytes,
        split_cooldown_ms=reader.togetherMs,
        load_window_ms=reader.loadWindowMs,
        busy_operations_per_second=reader.busyOperationsPerSecond,
        busy_percent=reader.busyPercent,
    )


def _write_report(builder: Any, report: ReplicaReport) -> None:
    builder.shard, builder.replica, builder.term = report.shard, report.replica, report.term
    builder.leads, builder.isStopped = report.leads, report.is_stopped
    write_membership(builder.init("membership"), report.membership)
    builder.membershipIndex, builder.commitIndex = report.membership_index, report.commit_index
    builder.revision, builder.sizeBytes = report.revision, report.size_bytes
    builder.chunks, builder.sendsCopy, builder.heir = report.chunks, report.sends_copy, report.heir
    builder.lastReplica = report.last_replica
    builder.epoch, builder.end, builder.isSplitting = report.epoch, report.end, report.is_splitting
    builder.measuredBytes, builder.isMeasuring = report.measured_bytes, report.is_measuring
    builder.middle, builder.loadBoundary = report.middle, report.load_boundary
    builder.togetherMs, builder.retryMs = report.together_ms, report.retry_ms
    builder.reads = report.reads
    if report.split_obstacle:
        builder.splitObstacle = report.split_obstacle
    if report.operations_per_second is not None:
        builder.operationsPerSecond = report.operations_per_second
    _write_contacts(builder.init("followers", len(report.followers)), report.followers)


def _read_report(reader: Any) -> ReplicaReport:
    return ReplicaReport(
        reader.shard,
        reader.replica,
        reader.term,
        reader.leads,
        reader.isStopped,
        read_membership(reader.membership),
        reader.membershipIndex,
        reader.commitIndex,
        reader.revision,
        reader.sizeBytes,
        reader.chunks,
        reader.sendsCopy,
        reader.heir,
        _read_contacts(reader.followers),
        reader.lastReplica,
        reader.epoch,
        reader.end,
        reader.isSplitting,
        reader.measuredBytes,
        reader.middle,
        reader.isMeasuring,
        None if reader.operationsPerSecond < 0 else reader.operationsPerSecond,
        reader.loadBoundary,
        reader.togetherMs,
        reader.retryMs,
        reader.splitObstacle,
        reads=reader.reads,
    )


def _write_contacts(builders: Any, contacts: tuple[LastContact, ...]) -> None:
    for builder, contact in zip(builders, contacts, strict=True):
        builder.host, builder.silentMs, builder.matchIndex = contact.host, contact.silent_ms, contact.match_index


def _read_contacts(readers: Any) -> tuple[LastContact, ...]:
    return tuple([LastContact(each.host, each.silentMs, each.matchIndex) for each in readers])
