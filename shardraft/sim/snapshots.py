"""Encodes a snapshot of one shard as checksummed chunks, and decodes it."""

from __future__ import annotations

import marshal
import struct
import zlib
from typing import Any, Final

from shardraft.errors import SnapshotRefused
from shardraft.kv.commands import BatchResult, Expiring, Expiry, Stored
from shardraft.kv.session_limits import decode_session_limits, encode_session_limits
from shardraft.kv.state_machine import MachineState, SessionRecord
from shardraft.shards.keyspace import KeyRange
from shardraft.types import Index, ShardId, Term

_HEADER: Final = struct.Struct("<IIII")
"""CRC-32 of the rest of the chunk, chunk number, number of chunks, CRC-32 of the complete snapshot."""

_MARSHAL_VERSION: Final = 2
"""Later marshal versions encode shared objects as references, so equal values could have different encodings."""


def encode_snapshot(
    state: MachineState, items: dict[bytes, Stored], expiries: set[Expiry], chunk_bytes: int
) -> list[bytes]:
    """Encode a snapshot as chunks, with its keys in ascending order. Equal snapshots have equal chunks."""
    sessions = tuple(
        (record.session, record.last_used_us, record.answered_below, _results_to_tuples(record))
        + ((True,) if record.is_inherited else ())
        for record in state.sessions
    )
    fields: tuple[Any, ...] = (
        state.shard,
        state.key_range.start,
        state.key_range.end,
        state.epoch,
        state.last_applied,
        state.last_applied_term,
        state.applied_hash,
        state.revision,
        state.time_us,
        state.membership,
        state.last_replica,
    )
    limits = b"" if state.session_limits is None else encode_session_limits(state.session_limits)
    if state.lineage or state.splits or state.founding_id or state.transactions or limits:
        fields += (state.lineage, state.splits)
    if state.founding_id or state.transactions or limits:
        fields += (state.founding_id,)
    if state.transactions or limits:
        fields += (state.transactions,)
    if limits:
        fields += (limits,)
    ordered = tuple((key, *_to_tuple(items[key])) for key in sorted(items))
    later = (tuple(sorted(expiries)),) if expiries else ()
    encoded = marshal.dumps((fields, sessions, ordered, *later), _MARSHAL_VERSION)
    pieces = [encoded[at : at + chunk_bytes] for at in range(0, len(encoded), chunk_bytes)]
    snapshot_checksum = zlib.crc32(encoded)
    return [_chunk(number, len(pieces), snapshot_checksum, piece) for number, piece in enumerate(pieces)]


def _to_tuple(stored: Stored) -> tuple[Any, ...]:
    plain = (stored.revision, stored.value)
    return (*plain, stored.expires_ms) if isinstance(stored, Expiring) else plain


def _results_to_tuples(record: SessionRecord) -> tuple[Any, ...]:
    return tuple(
        (
            sequence,
            tuple(positions),
            result.first_revision,
            result.outcomes,
            tuple(result.found_revisions),
            tuple(result.revisions),
            tuple(result.part_indexes),
        )
        for sequence, positions, result in record.results
    )


def _chunk(number: int, count: int, snapshot_checksum: int, piece: bytes) -> bytes:
    rest = _HEADER.pack(0, number, count, snapshot_checksum)[4:] + piece
    return zlib.crc32(rest).to_bytes(4, "little") + rest


def estimated_bytes(first_chunk: bytes) -> int | None:
    """Return the size of a snapshot, rounded up to whole chunks, or None if ``first_chunk`` has no header."""
    return len(first_chunk) * int(_HEADER.unpack_from(first_chunk)[2]) if len(first_chunk) >= _HEADER.size else None


class StagedSnapshot:
    """The chunks of one snapshot received so far, in order."""

    def __init__(self) -> None:
        self._pieces: list[bytes] = []
        self._count = 0
        self._snapshot_checksum = 0

    @property
    def size_bytes(self) -> int:
        """The number of bytes received so far."""
        return sum(map(len, self._pieces))

    def add(self, number: int, data: bytes) -> None:
        """Append the next chunk. Raises ``SnapshotRefused`` if it is corrupt, out of order, or of another snapshot."""
        if len(data) < _HEADER.size or zlib.crc32(memoryview(data)[4:]) != int.from_bytes(data[:4], "little"):
            raise SnapshotRefused(f"chunk {number} of a snapshot is damaged")
        _, its_number, count, snapshot_checksum = _HEADER.unpack_from(data)
        if not self._pieces:
            self._count, self._snapshot_checksum = count, snapshot_checksum
        if its_number != number or number != len(self._pieces):
            raise SnapshotRefused(f"chunk {its_number} of a snapshot came where chunk {len(self._pieces)} was due")
        if (count, snapshot_checksum) != (self._count, self._snapshot_checksum):
            raise SnapshotRefused(f"chunk {number} belongs to another copy than those before it")
        self._pieces.append(data[_HEADER.size :])

    def complete_at(
        self, shard: ShardId, index: Index, term: Term
    ) -> tuple[MachineState, dict[bytes, Stored], set[Expiry]]:
        """Decode the snapshot, which must be complete and be the state of ``shard`` at ``index`` and ``term``.

        Raises ``SnapshotRefused`` otherwise.
        """
        state, items, expiries = self.decode()
        if (state.shard, state.last_applied, state.last_applied_term) != (shard, index, term):
            raise SnapshotRefused(f"a copy is of shard {state.shard} at {state.last_applied}, not what was announced")
        return state, items, expiries

    def decode(self) -> tuple[MachineState, dict[bytes, Stored], set[Expiry]]:
        """Return the snapshot's state, items and expiry rows. Raises ``SnapshotRefused`` if a chunk is missing."""
        encoded = b"".join(self._pieces)
        if not self._pieces or len(self._pieces) != self._count or zlib.crc32(encoded) != self._snapshot_checksum:
            raise SnapshotRefused(f"{len(self._pieces)} chunks of {self._count} are no whole copy")
        fields, sessions, items, *later = marshal.loads(encoded)
        state = _state(fields, sessions)
        expiries = {(expires_ms, key) for expires_ms, key in later[0]} if later else set()
        found = {key: Expiring(*stored) if len(stored) > 2 else Stored(*stored) for key, *stored in items}
        return state, found, expiries


def _state(fields: tuple[Any, ...], sessions: tuple[Any, ...]) -> MachineState:
    shard, start, end, epoch, last_applied, last_applied_term, applied_hash, revision, time_us, *members = fields
    membership, last_replica, *later = members
    lineage, splits, founding_id, transactions, limits = [*later, b"", b"", b"", b"", b""][:5]
    return MachineState(
        shard=shard,
        key_range=KeyRange(start, end),
        epoch=epoch,
        last_applied=last_applied,
        last_applied_term=last_applied_term,
        applied_hash=applied_hash,
        revision=revision,
        time_us=time_us,
        sessions=tuple(
            SessionRecord(
                session, used_us, below, tuple((seq, at, BatchResult(*result)) for seq, at, *result in kept), *mark
            )
            for session, used_us, below, kept, *mark in sessions
        ),
        membership=membership,
        last_replica=last_replica,
        lineage=lineage,
        splits=splits,
        founding_id=founding_id,
        transactions=transactions,
        session_limits=decode_session_limits(limits) if limits else None,
    )
