"""The log entries of splits, and what a shard's state remembers of them (docs/protocol.md, "Splits")."""

from __future__ import annotations

import struct
from typing import Final

import attrs

from shardraft.shards.splits import Split, decode_splits
from shardraft.types import Index, ReplicaId, Revision, ShardId

RECORD: Final = 1
"""In the register shard: store the intent, if the stored one still has ``previous_epoch``."""
FLUSH: Final = 2
"""In the parent: all replicas flush now, so that little is left to flush while writes wait for the split."""
DIVIDE: Final = 3
"""In the parent: carry out the intent if possible. Its epoch is used up either way."""
CANCEL: Final = 4
"""In the parent: use up the intent's epoch."""

_STEP: Final = struct.Struct("<BQII")
"""action | previous epoch | last replica | length of the membership"""
_STATE: Final = struct.Struct("<IQIQQ")
"""parent | first revision | child | split index | intent epoch"""


@attrs.frozen(slots=True)
class SplitStep:
    """The payload of a ``SPLIT`` entry. ``intent`` is from ``encode_splits``; the last two fields are the child's."""

    action: int
    intent: bytes = b""
    previous_epoch: int = 0
    membership: bytes = b""
    last_replica: ReplicaId = 0

    @property
    def split(self) -> Split:
        return decode_splits(self.intent)[-1]


def encode_split_step(step: SplitStep) -> bytes:
    fields = _STEP.pack(step.action, step.previous_epoch, step.last_replica, len(step.membership))
    return fields + step.membership + step.intent


def decode_split_step(payload: bytes) -> SplitStep:
    action, previous_epoch, last_replica, length = _STEP.unpack_from(payload)
    start = _STEP.size
    end = start + length
    return SplitStep(action, payload[end:], previous_epoch, payload[start:end], last_replica)


@attrs.frozen(slots=True)
class SplitState:
    """The contents of ``MachineState.splits``.

    A shard that came from a split has its ``parent``, and the ``first_revision`` that it inherited. One that was split
    has its latest ``child``, and the ``split_index`` of that entry. The register shard has the latest ``intent``.
    """

    parent: ShardId = 0
    first_revision: Revision = 0
    child: ShardId = 0
    split_index: Index = 0
    intent_epoch: int = 0
    intent: bytes = b""


NEVER_SPLIT: Final = SplitState()


def encode_split_state(state: SplitState) -> bytes:
    """Empty for a shard that has had no part in a split."""
    if state == NEVER_SPLIT:
        return b""
    fields = _STATE.pack(state.parent, state.first_revision, state.child, state.split_index, state.intent_epoch)
    return fields + state.intent


def decode_split_state(encoded: bytes) -> SplitState:
    if not encoded:
        return NEVER_SPLIT
    parent, first_revision, child, split_index, intent_epoch = _STATE.unpack_from(encoded)
    start = _STATE.size
    return SplitState(parent, first_revision, child, split_index, intent_epoch, encoded[start:])
