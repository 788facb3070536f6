"""Hand-written codecs for writes and their replies, like those for reads in ``wire.reads``.

The batch of a write is already encoded, so a request is only a fixed header followed by the batch. Most replies are a
fixed header and one byte per operation. The encoders produce the same bytes as the Cap'n Proto library, except that a
reply omits its last pointer if it has no part indexes. Each decoder handles the encoder's layouts, and leaves any other
to the library (docs/internals/architecture.md, "The wire").
"""

from __future__ import annotations

import struct
from typing import Final

from shardraft.kv.commands import BatchResult
from shardraft.octets.plain import IN_BYTES
from shardraft.requests import WriteReply, WriteRequest
from shardraft.wire.schema import pack_numbers, unpack_numbers
from shardraft.wire.words import CONTINUES, PADDING

_REQUEST: Final = struct.Struct("<2I 2I QIIQQ 2I")
"""The fixed part of a request: segment table; root pointer; request id, shard, timeout, epoch, union tag; pointer to
the batch.
"""
_REQUEST_BYTES: Final = 56
_REQUEST_ROOT: Final = 0x00010004
"""The upper half of the root pointer: a struct of four data words and one pointer."""
_REPLY: Final = struct.Struct("<2I 2I QQ 2I QQ 2I 2I 2I")
"""The fixed part of a reply: segment table; root pointer; request id, union tag; pointer to the ``WriteReply``; first
revision, index; pointers to the outcomes, the found revisions and the revisions.
"""
_REPLY_READ: Final = struct.Struct("<2I 2I QQ 2I QQ 2I Q Q")
"""``_REPLY`` for decoding. Each of the last two pointers is read as one u64, which is 0 if the field is not set."""
_REPLY_BYTES: Final = 80
_REPLY_ROOT: Final = 0x00010002
_REPLY_WRITE: Final = 0x00030002
_PARTS_REPLY: Final = struct.Struct("<2I 2I QQ 2I QQ 2I Q 2I 2I")
"""The fixed part of the reply to a committed transaction. It is ``_REPLY`` with a pointer to the part indexes."""
_PARTS_REPLY_BYTES: Final = 88
_PARTS_REPLY_WRITE: Final = 0x00040002
_WRITE: Final = 1
"""The union tag of a write, in both ``Request`` and ``Reply``."""


def pieces_of_write_request(request: WriteRequest) -> tuple[bytes, bytes, bytes]:
    """Encode ``request`` as (header, payload, padding), so that a large payload is not copied here."""
    payload = request.payload
    size = len(payload)
    head = _REQUEST.pack(
        0,
        6 + ((size + 7) >> 3),
        0,
        _REQUEST_ROOT,
        request.request_id,
        request.shard,
        request.timeout_ms,
        request.epoch,
        _WRITE | CONTINUES if request.continues else _WRITE,
        1,
        size << 3 | IN_BYTES,
    )
    return head, payload, PADDING[-size & 7]


def decode_write_request(message: bytes) -> WriteRequest | None:
    """Decode a framed write request. Returns None for another request, or for a layout that requires the library."""
    if len(message) < _REQUEST_BYTES:
        return None
    # With these annotations, mypyc compares the values as native integers instead of calling into Python.
    more: int
    words: int
    zero: int
    root: int
    which: int
    near: int
    kind: int
    more, words, zero, root, request_id, shard, timeout_ms, epoch, which, near, kind = _REQUEST.unpack_from(message)
    continues = which == _WRITE | CONTINUES
    if which != _WRITE and not continues:
        return None
    if more or zero or root != _REQUEST_ROOT or near != 1 or kind & 7 != IN_BYTES:
        return None
    end = _REQUEST_BYTES + (kind >> 3)
    if len(message) != 8 + 8 * words or (end + 7) >> 3 != words + 1:
        return None
    return WriteRequest(request_id, shard, epoch, timeout_ms, message[_REQUEST_BYTES:end], continues)


def encode_write_reply(reply: WriteReply) -> bytes:
    """Encode ``reply`` as one framed, single-segment message."""
    result = reply.result
    if result.part_indexes:
        return _encode_parts_reply(reply)
    outcomes = len(result.outcomes)
    found = len(result.found_revisions)
    revisions = len(result.revisions)
    words = (outcomes + 7) >> 3
    head = _REPLY.pack(
        0,
        9 + words + found + revisions,
        0,
        _REPLY_ROOT,
        reply.request_id,
        _WRITE,
        0,
        _REPLY_WRITE,
        result.first_revision,
        reply.index,
        2 << 2 | 1,
        outcomes << 3 | IN_BYTES,
        (1 + words) << 2 | 1 if found else 0,
        found << 6 | IN_BYTES if found else 0,
        (words + found) << 2 | 1 if revisions else 0,
        revisions << 6 | IN_BYTES if revisions else 0,
    )
    framed = head + result.outcomes + PADDING[-outcomes & 7]
    if found or revisions:
        framed += pack_numbers(result.found_revisions) + pack_numbers(result.revisions)
    return framed


def _encode_parts_reply(reply: WriteReply) -> bytes:
    result = reply.result
    count = len(result.outcomes)
    assert len(result.revisions) == count, "a committed transaction must have a revision for each operation"
    head = _parts_reply_head(reply.request_id, result.first_revision, reply.index, count, len(result.part_indexes))
    return head + result.outcomes + PADDING[-count & 7] + pack_numbers(result.revisions + result.part_indexes)


def _parts_reply_head(request_id: int, first_revision: int, index: int, operations: int, numbers: int) -> bytes:
    words = (operations + 7) >> 3
    return _PARTS_REPLY.pack(
        0,
        10 + words + operations + numbers,
        0,
        _REPLY_ROOT,
        request_id,
        _WRITE,
        0,
        _PARTS_REPLY_WRITE,
        first_revision,
        index,
        3 << 2 | 1,
        operations << 3 | IN_BYTES,
        0,
        (1 + words) << 2 | 1,
        operations << 6 | IN_BYTES,
        (words + operations) << 2 | 1,
        numbers << 6 | IN_BYTES,
    )


def _decode_parts_reply(message: bytes, request_id: int, first: int, index: int, count: int) -> WriteReply | None:
    """Decode a reply with ``count`` outcomes and part indexes, if it has exactly the encoder's layout."""
    end = _PARTS_REPLY_BYTES + count
    start = (end + 7) & ~7
    part_numbers = ((len(message) - start) >> 3) - count
    if len(message) & 7 or part_numbers % 2 or not (count > 0 and 0 < part_numbers <= 2 * count):
        return None
    if not message.startswith(_parts_reply_head(request_id, first, index, count, part_numbers)):
        return None
    numbers = unpack_numbers(message[start:])
    result = BatchResult(first, message[_PARTS_REPLY_BYTES:end], (), numbers[:count], numbers[count:])
    return WriteReply(request_id, result, index)


def decode_write_reply(message: bytes) -> WriteReply | None:
    """Decode a framed write reply.

    Returns None for another reply, or for a layout that requires the library.
    """
    if len(message) < _REPLY_BYTES:
        return None
    more: int
    words: int
    zero: int
    root: int
    which: int
    near: int
    write: int
    offset: int
    kind: int
    more, words, zero, root, request_id, which, near, write, first, index, offset, kind, found, revisions = (
        _REPLY_READ.unpack_from(message)
    )
    if which != _WRITE or more or zero or near or root != _REPLY_ROOT:
        return None
    if write != _REPLY_WRITE or offset != 9:
        return _decode_parts_reply(message, request_id, first, index, kind >> 3)
    end = _REPLY_BYTES + (kind >> 3)
    if kind & 7 != IN_BYTES or len(message) != 8 + 8 * words:
        return None
    if found or revisions:
        count, start = kind >> 3, (end + 7) & ~7
        outcome_words = (count + 7) >> 3
        found_count: int = found >> 38
        middle = start + 8 * found_count
        if found and found != (found_count << 6 | IN_BYTES) << 32 | (1 + outcome_words) << 2 | 1:
            return None
        if revisions and revisions != (count << 6 | IN_BYTES) << 32 | (outcome_words + found_count) << 2 | 1:
            return None
        if found_count > count or len(message) != middle + (8 * count if revisions else 0):
            return None
        found_revisions, numbers = unpack_numbers(message[start:middle]), unpack_numbers(message[middle:])
        return WriteReply(request_id, BatchResult(first, message[_REPLY_BYTES:end], found_revisions, numbers), index)
    if (end + 7) >> 3 != words + 1:
        return None
    return WriteReply(request_id, BatchResult(first, message[_REPLY_BYTES:end]), index)
