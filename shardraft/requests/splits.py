"""The requests that prepare and carry out a split (docs/protocol.md, "Splits"). All may be late or repeated."""

from __future__ import annotations

from typing import Final

import attrs

from shardraft.requests.admin import AdminReply, AdminRequest
from shardraft.requests.kinds import RequestKind, Right
from shardraft.types import ShardId


@attrs.frozen(slots=True)
class RecordSplitRequest(AdminRequest):
    """Store ``intent`` in the register shard. ``Conflict`` unless the stored intent has ``previous_epoch``.

    The sender must have seen that the stored intent was carried out or cancelled.
    """

    shard: ShardId
    timeout_ms: int
    previous_epoch: int
    intent: bytes


@attrs.frozen(slots=True)
class SplitRequest(AdminRequest):
    """Carry out an ``intent`` that the register has stored. ``Conflict`` means that it was cancelled for good."""

    shard: ShardId
    timeout_ms: int
    intent: bytes


@attrs.frozen(slots=True)
class SplitReply(AdminReply):
    """The step is committed, and applied on the host that answers."""


@attrs.frozen(slots=True)
class MeasureRequest(AdminRequest):
    """Ask a shard's leader for its size and middle. ``InvalidArgument`` says why it cannot be divided.

    A million keys take about eight seconds. The walk goes on after ``timeout_ms``, and a repeated request joins it.
    """

    shard: ShardId
    timeout_ms: int


@attrs.frozen(slots=True)
class MeasureReply(AdminReply):
    """``boundary`` is the routing key that divides the shard's data most evenly."""

    size_bytes: int
    keys: int
    boundary: bytes


KINDS: Final[list[RequestKind]] = [
    RequestKind("split", SplitRequest, SplitReply, Right.PLAN),
    RequestKind("recordSplit", RecordSplitRequest, SplitReply, Right.PLAN),
    RequestKind("measure", MeasureRequest, MeasureReply, Right.PLAN),
]
