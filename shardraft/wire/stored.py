"""The codecs for the records that a host stores besides log entries and keys (``schema/stored.capnp``).

Every record has an envelope with a checksum, a format version and a kind. All decoders raise ``StorageError`` for a
damaged record or a newer format, which ends the process (docs/internals/protocol.md, "Promises").
"""

from __future__ import annotations

import struct
from io import BytesIO
from itertools import islice
from typing import Any, Final

import attrs

from shardraft.errors import StorageError
from shardraft.kv.commands import BatchResult
from shardraft.kv.session_limits import decode_session_limits, encode_session_limits
from shardraft.kv.state_machine import MachineState, SessionRecord
from shardraft.octets.functions import crc32
from shardraft.raft.membership import decode_membership
from shardraft.raft.ready import HardState
from shardraft.shards.keyspace import KeyRange
from shardraft.shards.shard_map import ShardMap
from shardraft.types import Identity
from shardraft.wire.maps import read_shard_map, shard_map_bytes, write_shard_map
from shardraft.wire.schema import (
    MALFORMED,
    load,
    open_message,
    pack_numbers,
    pack_positions,
    unpack_numbers,
    unpack_positions,
)

FORMAT_VERSION: Final = 1
_PART_FORMAT: Final = 2
"""The format of a part's identity. Versions without parts refuse it, and so never take a part for a whole learner."""

_HARD_STATE: Final = 1
_MACHINE_STATE: Final = 2
_SHARD_MAP: Final = 3
_IDENTITY: Final = 4
_NAMES: Final = {_HARD_STATE: "hard state", _MACHINE_STATE: "machine state", _SHARD_MAP: "map", _IDENTITY: "identity"}

_ENVELOPE: Final = struct.Struct("<IBBH")
_CHECKSUM: Final = struct.Struct("<I")
_UNCHECKED: Final = struct.Struct("<BBH")
_HARD_STATE_BODY: Final = struct.Struct("<BBHQQII")
_HARD_STATE_RECORD: Final = struct.Struct("<IBBHQQII")
_SESSION: Final = struct.Struct("<16sQQI")
_RESULT: Final = struct.Struct("<QQHHHH")


@attrs.frozen(slots=True)
class _Columns:
    """The session table, encoded as the columns of the ``MachineState`` struct."""

    sessions: bytes
    results: bytes
    outcomes: bytes
    positions: bytes
    found: bytes
    revisions: bytes
    part_indexes: bytes


def decode_hard_state(stored: bytes) -> HardState:
    _check_envelope(stored, _HARD_STATE)
    if len(stored) != _HARD_STATE_RECORD.size:
        raise _damaged(_HARD_STATE)
    _, _, _, _, current_term, commit_index, voted_for, _ = _HARD_STATE_RECORD.unpack(stored)
    return HardState(current_term, voted_for, commit_index)


def encode_identity(identity: Identity) -> bytes:
    message = load("stored").Identity.new_message()
    message.clusterId = identity.cluster_id
    message.host = identity.host
    message.incarnation = identity.incarnation
    message.bootNonce = identity.boot_nonce
    message.parts = identity.parts
    return _enclose(_IDENTITY, message.to_bytes(), version=_PART_FORMAT if identity.parts else FORMAT_VERSION)


def decode_identity(stored: bytes) -> Identity:
    body = _open_envelope(stored, _IDENTITY)
    try:
        message = open_message(load("stored").Identity, body)
        return Identity(message.clusterId, message.host, message.incarnation, message.bootNonce, message.parts)
    except MALFORMED:
        raise _damaged(_IDENTITY) from None


def encode_shard_map(shard_map: ShardMap, flags: int = 0) -> bytes:
    """Encode a map. ``flags`` go into the envelope, where every version's decoder ignores them."""
    message = load("common").ShardMap.new_message(shard_map_bytes(shard_map) // 8)
    write_shard_map(message, shard_map)
    return _enclose(_SHARD_MAP, message.to_bytes(), flags)


def decode_shard_map(stored: bytes) -> ShardMap:
    body = _open_envelope(stored, _SHARD_MAP)
    try:
        return read_shard_map(open_message(load("common").ShardMap, body))
    except MALFORMED:
        raise _damaged(_SHARD_MAP) from None


def shard_map_flags(stored: bytes) -> int:
    """Return the ``flags`` with which a map was encoded."""
    _check_envelope(stored, _SHARD_MAP)
    flags: int = _ENVELOPE.unpack_from(stored)[3]
    return flags


def encode_machine_state(state: MachineState, namespace: int = 0) -> bytes:
    """Encode ``state``. A session takes 36 bytes, and a stored result 24 bytes plus one per operation.

    ``namespace`` is the shard's key namespace on this host (``storage.state.namespaces``). It is 0 if the namespace is
    the shard id, and in snapshots.
    """
    columns = _session_columns(state.sessions)
    fields = (state.membership, state.history, state.past, state.transactions, *attrs.astuple(columns))
    message = load("stored").MachineState.new_message(256 + sum(map(len, fields)) // 8)
    message.shard = state.shard
    message.start = state.key_range.start
    message.end = state.key_range.end
    message.epoch = state.epoch
    message.lastApplied = state.last_applied
    message.lastAppliedTerm = state.last_applied_term
    message.appliedHash = state.applied_hash
    message.revision = state.revision
    message.timeUs = state.time_us
    message.sessions = columns.sessions
    message.results = columns.results
    message.outcomes = columns.outcomes
    message.positions = columns.positions
    message.foundRevisions = columns.found
    message.revisions = columns.revisions
    message.membership = state.membership
    message.lastReplica = state.last_replica
    message.home = namespace
    message.lineage = state.lineage
    message.splits = state.splits
    if any(record.is_inherited for record in state.sessions):
        message.inheritedSessions = bytes([record.is_inherited for record in state.sessions])
    if state.founding_id:
        message.foundingId = state.founding_id
    if state.transactions:
        message.transactions = state.transactions
    if state.session_limits is not None:
        message.sessionLimits = encode_session_limits(state.session_limits)
    if columns.part_indexes:
        message.partIndexes = columns.part_indexes
    if state.history:
        message.history = state.history
    if state.past:
        message.past = state.past
    return _enclose(_MACHINE_STATE, message.to_bytes())


def decode_machine_state(stored: bytes) -> MachineState:
    body = _open_envelope(stored, _MACHINE_STATE)
    try:
        return _read_machine_state(open_message(load("stored").MachineState, body))
    except MALFORMED:
        raise _damaged(_MACHINE_STATE) from None


def decode_namespace(stored: bytes) -> tuple[int, KeyRange]:
    """Return only the key namespace and the key range of a stored machine state. Raises ``StorageError``."""
    body = _open_envelope(stored, _MACHINE_STATE)
    try:
        message = open_message(load("stored").MachineState, body)
        return message.home or message.shard, KeyRange(message.start, message.end)
    except MALFORMED:
        raise _damaged(_MACHINE_STATE) from None


def _read_machine_state(message: Any) -> MachineState:
    return MachineState(
        shard=message.shard,
        key_range=KeyRange(message.start, message.end),
        epoch=message.epoch,
        last_applied=message.lastApplied,
        last_applied_term=message.lastAppliedTerm,
        applied_hash=message.appliedHash,
        revision=message.revision,
        time_us=message.timeUs,
        sessions=_read_sessions(message),
        membership=_read_membership(message.membership),
        last_replica=message.lastReplica,
        lineage=message.lineage,
        founding_id=message.foundingId,
        splits=message.splits,
        history=message.history,
        past=message.past,
        transactions=message.transactions,
        session_limits=decode_session_limits(message.sessionLimits) if message.sessionLimits else None,
    )


def _read_membership(encoded: bytes) -> bytes:
    """Validate an encoded configuration and return it unchanged, so that damage is detected on load, not on use."""
    if encoded:
        decode_membership(encoded)
    return encoded


def _session_columns(sessions: tuple[SessionRecord, ...]) -> _Columns:
    records: list[bytes] = []
    results: list[bytes] = []
    outcomes: list[bytes] = []
    positions: list[int] = []
    found: list[int] = []
    revisions: list[int] = []
    part_indexes: list[int] = []
    for record in sessions:
        records.append(_SESSION.pack(record.session, record.last_used_us, record.answered_below, len(record.results)))
        for sequence, its_positions, result in record.results:
            counts = map(len, (result.outcomes, its_positions, result.found_revisions, result.revisions))
            if result.part_indexes:
                part_indexes += [len(results), len(result.part_indexes), *result.part_indexes]
            results.append(_RESULT.pack(sequence, result.first_revision, *counts))
            outcomes.append(result.outcomes)
            positions += its_positions
            found += result.found_revisions
            revisions += result.revisions
    return _Columns(
        b"".join(records),
        b"".join(results),
        b"".join(outcomes),
        pack_positions(positions),
        pack_numbers(found),
        pack_numbers(revisions),
        pack_numbers(part_indexes),
    )


def _read_sessions(message: Any) -> tuple[SessionRecord, ...]:
    results = _read_results(message)
    sessions = []
    at = 0
    rows = list(_SESSION.iter_unpack(message.sessions))
    marks = message.inheritedSessions or bytes(len(rows))
    for (session, last_used_us, answered_below, count), mark in zip(rows, marks, strict=True):
        sessions.append(SessionRecord(session, last_used_us, answered_below, tuple(results[at : at + count]), mark > 0))
        at += count
    if at != len(results):
        raise ValueError("results without a session")
    return tuple(sessions)


def _read_results(message: Any) -> list[tuple[int, tuple[int, ...], BatchResult]]:
    records = list(_RESULT.iter_unpack(message.results))
    outcomes: bytes = message.outcomes
    positions = unpack_positions(message.positions)
    found = unpack_numbers(message.foundRevisions)
    revisions = unpack_numbers(message.revisions)
    lengths = [len(outcomes), len(positions), len(found), len(revisions)]
    if lengths != [sum(record[column] for record in records) for column in range(2, 6)]:
        raise ValueError("columns of other lengths than the results say")
    part_indexes = _read_part_indexes(unpack_numbers(message.partIndexes), len(records))
    each_outcomes = BytesIO(outcomes)
    each_position, each_found, each_revision = iter(positions), iter(found), iter(revisions)
    return [
        (
            sequence,
            tuple(islice(each_position, of_positions)),
            BatchResult(
                first_revision,
                each_outcomes.read(operations),
                tuple(islice(each_found, of_found)),
                tuple(islice(each_revision, of_revisions)),
                part_indexes.get(at, ()),
            ),
        )
        for at, (sequence, first_revision, operations, of_positions, of_found, of_revisions) in enumerate(records)
    ]


def _read_part_indexes(numbers: tuple[int, ...], results: int) -> dict[int, tuple[int, ...]]:
    """Return the part indexes of each result that has some, by its position among all ``results``."""
    by_position: dict[int, tuple[int, ...]] = {}
    at = 0
    while at < len(numbers):
        end = at + 2 + (numbers[at + 1] if at + 1 < len(numbers) else 0)
        if end > len(numbers) or end % 2 or numbers[at] >= results:
            raise ValueError("part indexes that fit no result")
        by_position[numbers[at]], at = numbers[at + 2 : end], end
    return by_position


def _enclose(kind: int, body: bytes, flags: int = 0, version: int = FORMAT_VERSION) -> bytes:
    checked = _UNCHECKED.pack(version, kind, flags)
    return _CHECKSUM.pack(crc32(body, crc32(checked))) + checked + body


def _open_envelope(stored: bytes, kind: int) -> bytes:
    _check_envelope(stored, kind)
    return stored[_ENVELOPE.size :]


def _check_envelope(stored: bytes, kind: int) -> None:
    if len(stored) < _ENVELOPE.size:
        raise _damaged(kind)
    checksum, version, its_kind, _ = _ENVELOPE.unpack_from(stored)
    if crc32(stored, 0, _CHECKSUM.size) != checksum or its_kind != kind:
        raise _damaged(kind)
    newest = _PART_FORMAT if kind == _IDENTITY else FORMAT_VERSION
    if not FORMAT_VERSION <= version <= newest:
        raise StorageError(
            f"the stored {_NAMES[kind]} has format {version}, this program understands {newest}: "
            "start the newer version that wrote it"
        )


def _damaged(kind: int) -> StorageError:
    return StorageError(
        f"the stored {_NAMES[kind]} is damaged (its checksum, kind or contents are wrong): "
        "do not start this host from this directory; give it an empty one and a new host id"
    )
