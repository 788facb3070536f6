"""The steps of two-phase commit, and their encoding. One log entry holds all steps of a shard's turn."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, TypeAlias

import attrs

from shardraft.kv.commands import KEEP, Batch, BatchResult
from shardraft.kv.transactions.encoding import POSITION_BITS, Reader, Writer
from shardraft.types import Index, ShardId

ENTRY_STEPS_MAX: Final = 1 << POSITION_BITS

TransactionId: TypeAlias = tuple[ShardId, int]
"""The coordinator's shard id, and the number that it assigned to the transaction."""

LOST_RESULT: Final = BatchResult(0, b"")
"""Stored in the session when a recovery lost the outcome, so that a retry does not apply the batch again."""


@attrs.frozen(slots=True)
class Begin:
    """Opens a record at the coordinator and prepares its own part. ``shards`` has the shard of each operation."""

    batch: Batch
    shards: Sequence[ShardId]
    is_read: bool = False
    """A snapshot read: it has no session, takes only shared holds, and ends without a commit."""


@attrs.frozen(slots=True)
class Prepare:
    """Checks a participant's part and holds its keys. ``batch`` has no values to write."""

    coordinator: ShardId
    number: int
    batch: Batch
    is_read: bool = False


@attrs.frozen(slots=True)
class Commit:
    """Commits the record, if it is still open, and applies the coordinator's own part.

    The part is repeated here because watches read values from the entry that wrote them.
    """

    number: int
    batch: Batch


@attrs.frozen(slots=True)
class Apply:
    """Writes a participant's part, and replaces its hold with a receipt."""

    coordinator: ShardId
    number: int
    batch: Batch


@attrs.frozen(slots=True)
class End:
    """Drops the record once every part is applied or read, and stores ``result`` in the session."""

    number: int
    result: BatchResult | None = None


@attrs.frozen(slots=True)
class Abort:
    """Drops the record unless it is committed. Without a ``result``, a retry of the batch begins again."""

    number: int
    result: BatchResult | None = None


@attrs.frozen(slots=True)
class OpenList:
    """The transactions with a part in the receiving shard that were open when the coordinator had applied ``index``."""

    coordinator: ShardId
    index: Index
    numbers: tuple[int, ...]

    def is_finished(self, number: int) -> bool:
        """Returns whether the transaction began at or before ``index`` and is not listed, so it can never be open
        again.
        """
        return number >> POSITION_BITS <= self.index and number not in self.numbers


Step: TypeAlias = Begin | Prepare | Commit | Apply | End | Abort | OpenList


class Status(IntEnum):
    """The outcome of a step. These numbers are sent and hashed, so they are never reused."""

    OK = 1
    APPLIED = 2
    """The step wrote its part."""
    DUPLICATE = 3
    """The result is an earlier one, from the session or from a receipt."""
    CONFLICT = 4
    KEY_HELD = 5
    WRONG_SHARD = 6
    FULL = 7
    """The shard is at its limit of records or held keys."""
    FINISHED = 8
    """The step came too late and had no effect."""
    SESSION_REFUSED = 9
    WAITING = 10
    """Only in replies: the participant's leader has the step, but no outcome yet."""
    NO_DISK_SPACE = 11
    """Only in replies: the participant's leader is low on disk space."""


@attrs.frozen(slots=True)
class StepResult:
    """The result of applying one step."""

    status: Status
    number: int = 0
    """For ``Begin``: the transaction's number, or with SESSION_REFUSED the value of the ``Refusal``."""
    result: BatchResult | None = None


def part_to_prepare(batch: Batch, positions: Sequence[int]) -> Batch:
    """Return the operations at ``positions``, without the values to write.

    A renewal retains its TTL, because that marks the operation as requiring its key to exist.
    """
    values = [batch.values[each] if batch.kinds[each] == KEEP else b"" for each in positions]
    return _part(batch, positions, values, [batch.conditions[each] for each in positions] if batch.conditions else ())


def part_to_apply(batch: Batch, positions: Sequence[int]) -> Batch:
    """Return the operations at ``positions``, without their conditions."""
    return _part(batch, positions, [batch.values[each] for each in positions], ())


def _part(batch: Batch, positions: Sequence[int], values: list[bytes], conditions: Sequence[int]) -> Batch:
    kinds, keys = bytes([batch.kinds[each] for each in positions]), [batch.keys[each] for each in positions]
    return Batch(batch.session, batch.sequence, 0, False, True, 0, kinds, keys, values, conditions)


def positions_in(begin: Begin, shard: ShardId) -> list[int]:
    """Return the positions of the transaction's operations that belong to ``shard``."""
    return [position for position, owner in enumerate(begin.shards) if owner == shard]


_BEGIN: Final = 1
_PREPARE: Final = 2
_COMMIT: Final = 3
_APPLY: Final = 4
_END: Final = 5
_ABORT: Final = 6
_OPEN_LIST: Final = 7


def encode_step(step: Step) -> bytes:
    """Encode one step. An entry's payload is the concatenation of its encoded steps."""
    writer = Writer()
    if isinstance(step, Begin):
        writer.header(_BEGIN, int(step.is_read), 0, 0)
        writer.batch(step.batch)
        writer.numbers(step.shards)
    elif isinstance(step, Prepare):
        writer.header(_PREPARE, int(step.is_read), step.coordinator, step.number)
        writer.batch(step.batch)
    elif isinstance(step, Commit):
        writer.header(_COMMIT, 0, 0, step.number)
        writer.batch(step.batch)
    elif isinstance(step, Apply):
        writer.header(_APPLY, 0, step.coordinator, step.number)
        writer.batch(step.batch)
    elif isinstance(step, OpenList):
        writer.header(_OPEN_LIST, 0, step.coordinator, step.index << POSITION_BITS)
        writer.numbers([number >> POSITION_BITS for number in step.numbers])
        writer.strings([bytes([number % ENTRY_STEPS_MAX for number in step.numbers])])
    else:
        result = step.result
        writer.header(_END if isinstance(step, End) else _ABORT, int(result is not None), 0, step.number)
        if result is not None:
            writer.result(result)
    return writer.finish()


def decode_steps(payload: bytes, start: int = 0) -> list[Step]:
    reader = Reader(payload, start)
    steps: list[Step] = []
    while reader.has_more:
        steps.append(read_step(reader, reader.header()))
    return steps


def read_step(reader: Reader, header: tuple[int, int, int, int]) -> Step:
    kind, flag, shard, number = header
    if kind == _BEGIN:
        return Begin(reader.batch(), reader.numbers(), flag != 0)
    if kind == _PREPARE:
        return Prepare(shard, number, reader.batch(), flag != 0)
    if kind == _COMMIT:
        return Commit(number, reader.batch())
    if kind == _APPLY:
        return Apply(shard, number, reader.batch())
    if kind == _END:
        return End(number, reader.result() if flag else None)
    if kind == _ABORT:
        return Abort(number, reader.result() if flag else None)
    if kind == _OPEN_LIST:
        pairs = zip(reader.numbers(), b"".join(reader.strings()), strict=True)
        return OpenList(shard, number >> POSITION_BITS, tuple([index << POSITION_BITS | at for index, at in pairs]))
    raise ValueError(f"unknown kind of transaction step: {kind}")
