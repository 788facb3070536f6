"""The codecs for the requests of ``backup`` and ``recover``, and for their replies (``schema/rescue.capnp``)."""

from __future__ import annotations

from typing import Any, Final

from shardraft.errors import UnknownRequest
from shardraft.requests import ClientReply, ClientRequest
from shardraft.requests.recovery import (
    FenceRequest,
    FetchRequest,
    ForceRecoverRequest,
    HoldSplitsRequest,
    InventoryRequest,
    PauseRequest,
    PinRequest,
    RecoveryReply,
    RecoveryRequest,
    ReplayRequest,
    ReplicaInfo,
    StageRequest,
)
from shardraft.types import Membership
from shardraft.wire.maps import read_membership, write_membership
from shardraft.wire.schema import MALFORMED, load

_FIXED_WORDS: Final = 64


def encode_recovery_request(request: RecoveryRequest) -> bytes:
    """Encode ``request`` as one framed message."""
    words = len(request.data) // 8 if isinstance(request, StageRequest) else 0
    words += 2 * len(request.shards) if isinstance(request, PinRequest) else 0
    message = load("client").Request.new_message(_FIXED_WORDS + words)
    message.requestId = request.request_id
    rescue = message.init("rescue")
    if isinstance(request, FetchRequest):
        rescue.shard, rescue.number, rescue.fetch = request.shard, request.number, request.index_min
        rescue.knowsTransactions = request.knows_transactions
    elif isinstance(request, PinRequest):
        for pin, wanted in zip(rescue.init("pin", len(request.shards)), request.shards, strict=True):
            pin.shard, pin.indexMin = wanted
    elif isinstance(request, PauseRequest):
        rescue.pause = request.duration_ms
    elif isinstance(request, HoldSplitsRequest):
        rescue.holdSplits = request.is_held
    elif isinstance(request, ReplayRequest):
        rescue.shard, rescue.replayFor = request.shard, request.child
    elif isinstance(request, StageRequest):
        rescue.shard, rescue.number, rescue.stage = request.shard, request.number, request.data
    elif isinstance(request, FenceRequest):
        bar = rescue.init("bar")
        bar.hosts, bar.trial = request.hosts, request.is_trial
    elif isinstance(request, ForceRecoverRequest):
        rescue.shard = request.shard
        revive = rescue.init("revive")
        revive.lineage, revive.start, revive.term = request.lineage, request.start, request.term
        revive.lastReplica = request.last_replica
        write_membership(revive.init("others"), Membership(request.others, ()))
        revive.stagedIndex, revive.stagedTerm = request.staged_index, request.staged_term
        revive.stagedShard = request.staged_shard
    framed: bytes = message.to_bytes()
    return framed


def decode_recovery_request(request_id: int, message: Any) -> ClientRequest:
    """Decode the ``rescue`` member of a ``Request``. Raises ``UnknownRequest``, or one of ``schema.MALFORMED``."""
    rescue = message.rescue
    try:
        which = str(rescue.which())
    except MALFORMED:
        raise UnknownRequest(request_id, "this host does not know the request") from None
    if which == "inventory":
        return InventoryRequest(request_id)
    if which == "fetch":
        return FetchRequest(request_id, rescue.shard, rescue.number, rescue.fetch, rescue.knowsTransactions)
    if which == "pin":
        return PinRequest(request_id, tuple([(pin.shard, pin.indexMin) for pin in rescue.pin]))
    if which == "pause":
        return PauseRequest(request_id, rescue.pause)
    if which == "holdSplits":
        return HoldSplitsRequest(request_id, rescue.holdSplits)
    if which == "replayFor":
        return ReplayRequest(request_id, rescue.shard, rescue.replayFor)
    if which == "stage":
        return StageRequest(request_id, rescue.shard, rescue.number, rescue.stage)
    if which == "bar":
        return FenceRequest(request_id, tuple(rescue.bar.hosts), rescue.bar.trial)
    revive = rescue.revive
    return ForceRecoverRequest(
        request_id,
        rescue.shard,
        revive.lineage,
        revive.start,
        revive.term,
        revive.lastReplica,
        read_membership(revive.others).members,
        revive.stagedIndex,
        revive.stagedTerm,
        revive.stagedShard,
    )


def encode_recovery_reply(reply: RecoveryReply) -> bytes:
    """Encode ``reply`` as one framed message."""
    message = load("client").Reply.new_message(_FIXED_WORDS * (1 + len(reply.holdings)) + len(reply.data) // 8)
    message.requestId = reply.request_id
    rescue = message.init("rescue")
    rescue.index, rescue.term, rescue.chunks, rescue.data = reply.index, reply.term, reply.chunks, reply.data
    rescue.transactionIndex = reply.transaction_index
    _write_end(rescue, reply.end)
    for place, held in zip(rescue.init("holdings", len(reply.holdings)), reply.holdings, strict=True):
        place.host, place.shard, place.lineage = held.host, held.shard, held.lineage
        place.lastTerm, place.lastIndex, place.commitIndex = held.last_term, held.last_index, held.commit_index
        place.revision, place.lastReplica, place.replica = held.revision, held.last_replica, held.replica
        write_membership(place.init("membership"), held.membership)
        place.mayStand, place.appliedIndex = held.may_stand, held.applied_index
        place.transactionIndex, place.openTransactions = held.transaction_index, held.open_transactions
        place.unfilled, place.splitIndex = held.awaits_split_state, held.split_index
        _write_end(place, held.end)
    framed: bytes = message.to_bytes()
    return framed


def _write_end(builder: Any, end: bytes | None) -> None:
    if end is not None:
        builder.end, builder.knowsEnd = end, True


def _read_end(reader: Any) -> bytes | None:
    return bytes(reader.end) if reader.knowsEnd else None


def decode_recovery_reply(request_id: int, rescue: Any) -> ClientReply:
    """Decode a ``RescueReply`` struct. Raises one of ``schema.MALFORMED``."""
    holdings = [
        ReplicaInfo(
            held.host,
            held.shard,
            held.lineage,
            held.lastTerm,
            held.lastIndex,
            held.commitIndex,
            held.revision,
            held.lastReplica,
            held.replica,
            read_membership(held.membership),
            held.mayStand,
            held.appliedIndex,
            held.transactionIndex,
            held.openTransactions,
            _read_end(held),
            held.unfilled,
            held.splitIndex,
        )
        for held in rescue.holdings
    ]
    return RecoveryReply(
        request_id,
        tuple(holdings),
        rescue.index,
        rescue.term,
        rescue.chunks,
        rescue.data,
        rescue.transactionIndex,
        _read_end(rescue),
    )
