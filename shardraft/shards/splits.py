"""The description and encoding of shard splits, and the rule for range boundaries (docs/protocol/splits.md)."""

from __future__ import annotations

import struct
from typing import Final

import attrs

from shardraft.types import ShardId

SHARDS_MAX: Final = 1024
"""The most shards in one cluster. A split that would exceed it is rejected."""
FIRST_EPOCH: Final = 1
"""The epoch of a cluster that has never been split, and of every replica that has applied nothing."""
REGISTER_SHARD: Final = 1
"""The shard whose log records every split, and so gives all splits a total order."""
BOUNDARY_BYTES_MAX: Final = 500
"""The maximum length of a split's boundary, which is the routing key at which the new shard's range begins.

The value is the limit of the storage format, so a boundary can be longer than the ``key_bytes_max`` setting.
"""

_SPLIT: Final = struct.Struct("<QIIH")
"""The fixed-size fields of an encoded ``Split``: epoch | parent | child | length of the boundary."""


@attrs.frozen(slots=True)
class Split:
    """From ``epoch`` on, the keys of ``parent`` at and above the routing key ``boundary`` belong to ``child``."""

    epoch: int
    parent: ShardId
    child: ShardId
    boundary: bytes


def encode_splits(splits: tuple[Split, ...]) -> bytes:
    """Encode a list of splits. An *intent* is such a list: all completed splits, followed by the next one."""
    return b"".join(
        [_SPLIT.pack(each.epoch, each.parent, each.child, len(each.boundary)) + each.boundary for each in splits]
    )


def decode_splits(encoded: bytes) -> tuple[Split, ...]:
    """Decode the result of ``encode_splits``. Raises ``ValueError`` for malformed bytes."""
    splits: list[Split] = []
    offset = 0
    while offset < len(encoded):
        start = offset + _SPLIT.size
        if start > len(encoded) or len(splits) == SHARDS_MAX:
            raise ValueError("a list of splits is truncated or too long")
        epoch, parent, child, length = _SPLIT.unpack_from(encoded, offset)
        offset = start + length
        if offset > len(encoded) or length > BOUNDARY_BYTES_MAX:
            raise ValueError("the boundary of a split is truncated or too long")
        splits.append(Split(epoch, parent, child, encoded[start:offset]))
    return tuple(splits)


def outside_tags(boundary: bytes) -> bytes:
    """Truncate a range boundary after its first ``}``, so that keys with one tag, such as a lock's, stay together."""
    end = boundary.find(b"}") + 1
    return boundary[:end] if end else boundary
