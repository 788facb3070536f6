"""The requests that prepare and carry out a split (docs/protocol/splits.md). Late or repeated ones are harmless."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import ShardId


@attrs.frozen(slots=True)
class RecordSplitRequest(AdminRequest):
    """Start a split by storing ``intent`` in shard 1, which puts all splits in one order.

    An *intent* is the encoded list of all earlier splits followed by the new split. The request fails with ``Conflict``
    unless the stored intent has the epoch ``previous_epoch``. The sender must have seen that the stored intent was
    carried out or cancelled.
    """

    shard: ShardId
    timeout_ms: int
    previous_epoch: int
    intent: bytes


@attrs.frozen(slots=True)
class SplitRequest(AdminRequest):
    """Carry out the split that a ``RecordSplitRequest`` with the same ``intent`` has recorded.

    ``Conflict`` means that the split was permanently cancelled.
    """

    shard: ShardId
    timeout_ms: int
    intent: bytes


@attrs.frozen(slots=True)
class SplitReply(AdminReply):
    """Confirms that a step of a split is committed, and applied on the replying host."""


@attrs.frozen(slots=True)
class MeasureRequest(AdminRequest):
    """Request a shard's size and best split boundary from its leader. ``InvalidArgument`` if it cannot be split.

    The leader may scan a small shard, and a host of 0.11.0 scans any shard. The scan continues after ``timeout_ms``,
    and a repeated request waits for it.
    """

    shard: ShardId
    timeout_ms: int


@attrs.frozen(slots=True)
class MeasureReply(AdminReply):
    """``boundary`` is the routing key that divides the shard's data most evenly. ``keys`` were sampled or scanned."""

    size_bytes: int
    keys: int
    boundary: bytes


KINDS: Final[list[RequestKind]] = [
    RequestKind("split", SplitRequest, SplitReply, Right.PLAN),
    RequestKind("recordSplit", RecordSplitRequest, SplitReply, Right.PLAN),
    RequestKind("measure", MeasureRequest, MeasureReply, Right.PLAN),
]
