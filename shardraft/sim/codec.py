"""A codec that encodes batches as fixed-width columns, so that the simulator does not need Cap'n Proto.

Equal batches have equal encodings. All integers are little-endian. The header contains session, sequence,
answered_below, epoch, flags, and the numbers of operations, conditions and positions. The columns follow: kinds, key
lengths, value lengths, conditions, positions, keys, values, and the group sizes if the batch has groups.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.kv.commands import Batch

_HEADER: Final = struct.Struct("<16sQQQBIII")
_OPENS_SESSION: Final = 1
_ATOMIC: Final = 2
_GROUPS: Final = 4
_CROSS_SHARD: Final = 8


class PlainCodec:
    """An implementation of the ``Codec`` port that needs no schema."""

    def encode_batch(self, batch: Batch) -> bytes:
        """Encode ``batch`` deterministically."""
        count = len(batch.kinds)
        flags = _OPENS_SESSION * batch.opens_session + _ATOMIC * batch.atomic + _GROUPS * bool(batch.groups)
        header = _HEADER.pack(
            batch.session,
            batch.sequence,
            batch.answered_below,
            batch.epoch,
            flags + _CROSS_SHARD * batch.cross_shard,
            count,
            len(batch.conditions),
            len(batch.positions),
        )
        columns = struct.pack(
            f"<{count}I{count}I{len(batch.conditions)}Q{len(batch.positions)}I",
            *[len(key) for key in batch.keys],
            *[len(value) for value in batch.values],
            *batch.conditions,
            *batch.positions,
        )
        groups = struct.pack(f"<{len(batch.groups)}I", *batch.groups)
        return b"".join((header, batch.kinds, columns, *batch.keys, *batch.values, groups))

    def decode_batch(self, payload: bytes, start: int = 0) -> Batch:
        """Decode the batch at offset ``start`` of ``payload``. Raises ``InvalidArgument`` if it is malformed."""
        try:
            return _decode(payload[start:])
        except (struct.error, ValueError) as error:
            raise InvalidArgument("the batch is malformed") from error


@lru_cache(maxsize=512)
def _decode(payload: bytes) -> Batch:
    """Decode a batch. The result is cached, because every host decodes the same payloads and batches are immutable."""
    fields = _HEADER.unpack_from(payload)
    session, sequence, answered_below, epoch, flags, count, conditions_count, positions_count = fields
    if conditions_count not in (0, count) or positions_count not in (0, count) or flags & ~15:
        raise ValueError("columns of different lengths")
    at = _HEADER.size
    kinds = payload[at : at + count]
    at += count
    if len(payload) - at < 8 * count:
        raise ValueError("a column ends early")
    numbers = _columns(count, conditions_count, positions_count)
    columns = numbers.unpack_from(payload, at)
    at += numbers.size
    values_at = at + sum(columns[:count])
    keys = _cut(payload, at, columns[:count])
    values = _cut(payload, values_at, columns[count : 2 * count])
    end = values_at + sum(columns[count : 2 * count])
    groups = tuple([size for (size,) in struct.iter_unpack("<I", payload[end:])])
    if end > len(payload) or sum(groups) != (count if flags & _GROUPS else 0) or 0 in groups:
        raise ValueError("the batch is longer or shorter than it says")
    conditions = columns[2 * count : 2 * count + conditions_count]
    positions = columns[2 * count + conditions_count :]
    opens, atomic = bool(flags & _OPENS_SESSION), bool(flags & _ATOMIC)
    return Batch(
        session, sequence, answered_below, opens, atomic, epoch, kinds, keys, values, conditions, positions, groups,
        bool(flags & _CROSS_SHARD),
    )  # fmt: skip


@lru_cache(maxsize=256)
def _columns(count: int, conditions: int, positions: int) -> struct.Struct:
    return struct.Struct(f"<{2 * count}I{conditions}Q{positions}I")


def _cut(payload: bytes, at: int, lengths: tuple[int, ...]) -> tuple[bytes, ...]:
    pieces = []
    for length in lengths:
        pieces.append(payload[at : at + length])
        at += length
    return tuple(pieces)
