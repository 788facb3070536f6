"""A test replica of one shard: a log, a state machine and an in-memory store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import attrs

from shardraft.config import Limits
from shardraft.kv.commands import (
    ABSENT,
    ANY_REVISION,
    DELETE,
    FIRST_EXPIRY,
    PUT,
    ApplyResult,
    Batch,
    BatchResult,
    Expiry,
    Outcome,
    Stored,
)
from shardraft.kv.expiries import EXPIRY_BUDGET, ExpiredKeys, encode_key_expiry
from shardraft.kv.records import decode_record, encode_record
from shardraft.kv.renewals import renewed
from shardraft.kv.scan import RowIterator
from shardraft.kv.state_machine import MachineImage, MachineState, ShardStateMachine
from shardraft.kv.time_slice import UNLIMITED, TimeSlice
from shardraft.levels import FEATURE_LEVEL
from shardraft.shards.keyspace import KeyRange
from shardraft.sim.store import look_up

SHARD = 7
SESSION = b"session-0-------"
OTHER_SESSION = b"session-1-------"
LIMITS = Limits()


@attrs.frozen
class Op:
    """One operation of a test batch."""

    kind: int
    key: bytes
    value: bytes = b""
    condition: int = ANY_REVISION


def put(key: bytes, value: bytes = b"value", *, if_revision: int = ANY_REVISION, if_absent: bool = False) -> Op:
    return Op(PUT, key, value, ABSENT if if_absent else if_revision)


def delete(key: bytes, *, if_revision: int = ANY_REVISION) -> Op:
    return Op(DELETE, key, b"", if_revision)


def batch_of(
    *operations: Op,
    sequence: int = 0,
    session: bytes = SESSION,
    answered_below: int = 0,
    opens_session: bool = True,
    atomic: bool = False,
    positions: Sequence[int] = (),
) -> Batch:
    """Return a batch of ``operations``. Its ``conditions`` are empty unless an operation has one."""
    has_conditions = any(operation.condition != ANY_REVISION for operation in operations)
    return Batch(
        session=session,
        sequence=sequence,
        answered_below=answered_below,
        opens_session=opens_session,
        atomic=atomic,
        epoch=1,
        kinds=bytes(operation.kind for operation in operations),
        keys=[operation.key for operation in operations],
        values=[operation.value for operation in operations],
        conditions=[operation.condition for operation in operations] if has_conditions else (),
        positions=positions,
    )


class MemoryStore:
    """An in-memory store of flushed state, which counts its reads.

    With ``keeps_deletions``, later deletions leave tombstones that a scan must skip, like unmerged runs in the real
    store.
    """

    def __init__(self, state: MachineState) -> None:
        self.state = state
        self.rows: dict[bytes, Stored] = {}
        self.expiries: set[Expiry] = set()
        self.deleted: set[bytes] = set()
        self.keeps_deletions = False
        self.reads = 0
        self.level = FEATURE_LEVEL

    def get(self, shard: int, key: bytes) -> Stored | None:
        assert shard == self.state.shard
        self.reads += 1
        return self.rows.get(key)

    def get_many(
        self, shard: int, keys: Sequence[bytes], bytes_max: int, time_slice: TimeSlice = UNLIMITED
    ) -> list[Stored | None]:
        assert shard == self.state.shard
        assert keys, "the store is asked only for what it alone can tell"
        self.reads += 1
        return look_up(keys, self.rows.get, bytes_max)

    def scan(
        self,
        shard: int,
        start: bytes,
        end: bytes,
        within: KeyRange | None = None,
        reverse: bool = False,
        time_slice: TimeSlice = UNLIMITED,
    ) -> RowIterator:
        assert shard == self.state.shard
        for key in sorted(filter(KeyRange(start, end).holds, self.rows.keys() | self.deleted), reverse=reverse):
            if within is None or within.holds(key[2:]):
                self.reads += 1
                yield key, encode_record(key, self.rows[key]) if key in self.rows else None

    def read_index(self, *arguments: object) -> None:
        return None

    def due(self, shard: int, until_ms: int, rows_max: int, after: Expiry = FIRST_EXPIRY) -> list[Expiry]:
        rows = sorted(row for row in self.expiries if row > after and row[0] <= until_ms)[:rows_max]
        self.reads += len(rows)
        return rows

    def commit(self, image: MachineImage) -> None:
        for row, is_new in image.expiries.items():
            (self.expiries.add if is_new else self.expiries.discard)(row)
        self.state = image.state
        for key, record in image.changes.items():
            if record is None:
                self.rows.pop(key, None)
                if self.keeps_deletions:
                    self.deleted.add(key)
            else:
                self.rows[key] = decode_record(key, record)
        for key in image.renewals.keys() & self.rows.keys():
            self.rows[key] = renewed(self.rows[key], image.renewals[key])


class LogEntry(Protocol):
    """A committed entry. It can be applied again, to replay the log on a restarted state machine."""

    def apply(self, machine: ShardStateMachine, index: int) -> Any: ...


@attrs.frozen
class _BatchEntry:
    time_us: int
    checksum: int
    batch: Batch

    def apply(self, machine: ShardStateMachine, index: int) -> ApplyResult:
        return machine.apply_batch(index, 1, self.time_us, self.checksum, self.batch)


@attrs.frozen
class _NoopEntry:
    time_us: int

    def apply(self, machine: ShardStateMachine, index: int) -> None:
        machine.apply_noop(index, 1, self.time_us, 5)


@attrs.frozen
class _ExpiryEntry:
    time_us: int
    before_us: int

    def apply(self, machine: ShardStateMachine, index: int) -> int:
        return machine.apply_expiry(index, 1, self.time_us, 6, self.before_us)


@attrs.frozen
class _KeyExpiryEntry:
    time_us: int
    budget: bytes

    def apply(self, machine: ShardStateMachine, index: int) -> ExpiredKeys:
        return machine.apply_key_expiry(index, 1, self.time_us, 7, self.budget)


class Replica:
    """Applies entries in order and records them in a log. A crash loses everything except the log and the store."""

    def __init__(self, limits: Limits = LIMITS, key_range: KeyRange | None = None) -> None:
        state = MachineState(SHARD, key_range or KeyRange(), epoch=1)
        self.limits = limits
        self.store = MemoryStore(state)
        self.machine = ShardStateMachine(state, self.store, limits)
        self.log: list[LogEntry] = []
        self.image: MachineImage | None = None
        self.time_us = 0

    def apply(self, *batches: Batch) -> ApplyResult:
        """Apply each batch as the next entry, and return the result of the last."""
        results = [self._append(_BatchEntry(self.time_us, 1_000 + batch.sequence, batch)) for batch in batches]
        result: ApplyResult = results[-1]
        return result

    def write(self, *operations: Op, **batch_fields: Any) -> BatchResult:
        """Apply one batch, and assert that it is not refused."""
        result = self.apply(batch_of(*operations, **batch_fields))
        assert isinstance(result, BatchResult), result
        return result

    def noop(self) -> None:
        self._append(_NoopEntry(self.time_us))

    def expire(self, before_us: int) -> int:
        ended: int = self._append(_ExpiryEntry(self.time_us, before_us))
        return ended

    def expire_keys(self, at_ms: int, rows_max: int = 1024, bytes_max: int = 1 << 20) -> ExpiredKeys:
        self.time_us = 1000 * at_ms
        ended: ExpiredKeys = self._append(_KeyExpiryEntry(self.time_us, EXPIRY_BUDGET.pack(rows_max, bytes_max)))
        return ended

    def expire_listed(self, at_ms: int, *rows: tuple[int, bytes]) -> ExpiredKeys:
        self.time_us = 1000 * at_ms
        ended: ExpiredKeys = self._append(_KeyExpiryEntry(self.time_us, encode_key_expiry(len(rows), 1 << 20, 1, rows)))
        return ended

    def _append(self, entry: LogEntry) -> Any:
        self.log.append(entry)
        return entry.apply(self.machine, len(self.log))

    def begin_flush(self) -> MachineImage:
        self.image = self.machine.begin_flush()
        return self.image

    def end_flush(self) -> None:
        assert self.image is not None
        self.store.commit(self.image)
        self.machine.end_flush()
        self.image = None

    def flush(self) -> None:
        self.begin_flush()
        self.end_flush()

    def crash(self) -> None:
        """Discard the state machine, restore it from the store and replay the log."""
        self.image = None
        self.machine = ShardStateMachine(self.store.state, self.store, self.limits)
        for index in range(self.machine.last_applied + 1, len(self.log) + 1):
            self.log[index - 1].apply(self.machine, index)

    def change_range(self, key_range: KeyRange) -> None:
        """Change the shard's range, as a split or merge would, in both the store and the state machine."""
        self.flush()
        self.store.state = attrs.evolve(self.store.state, key_range=key_range, epoch=self.store.state.epoch + 1)
        self.machine.restore(self.store.state)

    def everything(self) -> dict[bytes, Stored]:
        page = self.machine.scan(b"", b"", 1_000_000, 1 << 40)
        assert page.next_start is None
        return dict(page.rows)


def outcomes_of(result: ApplyResult) -> list[Outcome]:
    assert isinstance(result, BatchResult), result
    return [Outcome(outcome) for outcome in result.outcomes]
