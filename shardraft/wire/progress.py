"""A hand-written codec for ``PollProgress``, which a host sends to every idle watcher in every poll period.

The encoder produces the same bytes as the Cap'n Proto library. The fast decoder handles that layout, and leaves any
other to the library (docs/architecture.md, "The wire").
"""

from __future__ import annotations

import struct
from typing import Any, Final

from shardraft.octets.plain import IN_BYTES
from shardraft.requests import PollProgress
from shardraft.wire.schema import pack_numbers, unpack_numbers

_HEAD: Final = struct.Struct("<2I 2I QQ 2I q 2I")
"""Segment table; root pointer; request id, union tag; pointer to the ``PollProgress``; age; pointer to its data."""
_HEAD_BYTES: Final = 56
_ROOT: Final = 0x00010002
"""The upper half of the root pointer: a struct of two data words and one pointer."""
_BODY: Final = 0x00010001
_TAG: Final = 24
"""The union tag of ``progress`` in ``Reply``."""
_TAG_OFFSET: Final = 24
_POSITION_BYTES: Final = 24


def encode_progress(progress: PollProgress) -> bytes:
    """Encode ``progress`` as one framed, single-segment message."""
    if not progress.shards:
        return _HEAD.pack(0, 6, 0, _ROOT, progress.request_id, _TAG, 0, _BODY, progress.age_us, 0, 0)
    positions = pack_numbers([*progress.shards, *progress.applied_indexes, *progress.revisions])
    words, kind = 6 + (len(positions) >> 3), len(positions) << 3 | IN_BYTES
    return _HEAD.pack(0, words, 0, _ROOT, progress.request_id, _TAG, 0, _BODY, progress.age_us, 1, kind) + positions


def decode_progress(frame: bytes) -> PollProgress | None:
    """Decode a framed progress report. Returns None for another reply, or for a layout that requires the library."""
    size = len(frame) - _HEAD_BYTES
    if size < 0 or frame[_TAG_OFFSET] != _TAG or size % _POSITION_BYTES:
        return None
    # With these annotations, mypyc compares the values as native integers instead of calling into Python.
    more: int
    words: int
    zero: int
    root: int
    tag: int
    near: int
    body: int
    offset: int
    kind: int
    more, words, zero, root, request_id, tag, near, body, age_us, offset, kind = _HEAD.unpack_from(frame)
    if more or zero or near or tag != _TAG or root != _ROOT or body != _BODY or words != 6 + (size >> 3):
        return None
    if not (size or offset or kind):
        return PollProgress(request_id, age_us)
    if offset != 1 or kind != size << 3 | IN_BYTES:
        return None
    return _progress_of(request_id, age_us, frame[_HEAD_BYTES:])


def read_progress(request_id: int, reader: Any) -> PollProgress:
    """Decode a progress report with the library."""
    return _progress_of(request_id, reader.ageUs, reader.positions)


def _progress_of(request_id: int, age_us: int, positions: bytes) -> PollProgress:
    if len(positions) % _POSITION_BYTES:
        raise ValueError("columns of different lengths")
    numbers, count = tuple(unpack_numbers(positions)), len(positions) // _POSITION_BYTES
    return PollProgress(request_id, age_us, numbers[:count], numbers[count : 2 * count], numbers[2 * count :])
