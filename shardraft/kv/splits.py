"""The log entries of shard splits, and the split state of a shard (docs/protocol/splits.md)."""

from __future__ import annotations

import struct
from typing import Final

import attrs

from shardraft.shards.splits import Split, decode_splits
from shardraft.types import Index, ReplicaId, Revision, ShardId

RECORD: Final = 1
"""The step that stores a planned split (the *intent*) in ``REGISTER_SHARD``, whose log orders all splits.

It is a compare-and-swap: it takes effect only if the stored intent still has the epoch ``previous_epoch``.
"""
FLUSH: Final = 2
"""Step in the parent: all replicas flush, so that little is left to flush while writes wait for the split."""
DIVIDE: Final = 3
"""The step that splits the parent shard, if possible. Either way, the shard advances to the split's epoch."""
CANCEL: Final = 4
"""The step that advances the parent shard to the split's epoch without splitting, so a late ``DIVIDE`` has no
effect.
"""


_MARKS_SESSIONS: Final = 0x80
"""The bit of the encoded action that stores ``SplitStep.marks_sessions``."""
_STEP: Final = struct.Struct("<BQII")
"""The fixed-size fields of an encoded ``SplitStep``: action | previous_epoch | last_replica | length of membership."""
_STATE: Final = struct.Struct("<IQIQQ")
"""The fixed-size fields of an encoded ``SplitState``: parent | first_revision | child | split_index | intent_epoch."""


@attrs.frozen(slots=True)
class SplitStep:
    """The payload of a ``SPLIT`` entry."""

    action: int
    intent: bytes = b""
    """All earlier splits followed by this one, as encoded by ``encode_splits``."""
    previous_epoch: int = 0
    membership: bytes = b""
    """The child's initial Raft configuration, encoded."""
    last_replica: ReplicaId = 0
    """The child's initial ``MachineState.last_replica``."""
    marks_sessions: bool = False
    """Whether the child marks the parent's sessions as inherited, so that they do not count towards its limits."""

    @property
    def split(self) -> Split:
        return decode_splits(self.intent)[-1]


def encode_split_step(step: SplitStep) -> bytes:
    action = step.action | _MARKS_SESSIONS if step.marks_sessions else step.action
    fields = _STEP.pack(action, step.previous_epoch, step.last_replica, len(step.membership))
    return fields + step.membership + step.intent


def decode_split_step(payload: bytes) -> SplitStep:
    action, previous_epoch, last_replica, length = _STEP.unpack_from(payload)
    start = _STEP.size
    end = start + length
    action, marks_sessions = action & ~_MARKS_SESSIONS, bool(action & _MARKS_SESSIONS)
    return SplitStep(action, payload[end:], previous_epoch, payload[start:end], last_replica, marks_sessions)


@attrs.frozen(slots=True)
class SplitState:
    """A shard's record of the splits that it took part in: the decoded form of ``MachineState.splits``."""

    parent: ShardId = 0
    """The shard that this one was split from; 0 if there is none."""
    first_revision: Revision = 0
    """The parent's revision when this shard was split from it. This shard's revisions continue from there."""
    child: ShardId = 0
    """The shard that was most recently split off this one; 0 if there is none."""
    split_index: Index = 0
    """The index of the entry that split off ``child``."""
    intent_epoch: int = 0
    intent: bytes = b""
    """The latest planned split, preceded by all earlier splits, as encoded by ``encode_splits``.

    The planned split has the epoch ``intent_epoch``. Empty in every shard but ``REGISTER_SHARD``.
    """


NEVER_SPLIT: Final = SplitState()


def encode_split_state(state: SplitState) -> bytes:
    """Encode ``state``. The result is empty for a shard that has never taken part in a split."""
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
