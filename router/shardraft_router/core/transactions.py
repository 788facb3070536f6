"""Read, compute, and write unless something changed meanwhile: transactions, and counters that add up first."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, Protocol, TypeAlias

from shardraft.errors import Conflict, InvalidArgument, ShardraftError
from shardraft.kv.commands import (
    ABSENT,
    ANY_REVISION,
    DELETE,
    KEEP,
    PUT,
    PUT_EXPIRING,
    TTL_BYTES,
    with_ttl,
    written_value,
)
from shardraft.requests import Consistency
from shardraft.types import NEVER_US, Revision
from shardraft_router.core.calls import Call, ReadCall, WriteCall
from shardraft_router.core.exchange import Exchange, deadline_exceeded, refusal
from shardraft_router.core.limits import Given, check_key
from shardraft_router.core.tasks import CoreTasks, Steps

Operation: TypeAlias = tuple[int, bytes, bytes, int]
"""Kind, key, value and condition."""

AMOUNT_MAX: Final = (1 << 63) - 1
_NUMBER: Final = re.compile(rb"\s*[-+]?\d{1,100}\s*")


class Workspace:
    """What one attempt of a transaction has read and means to write."""

    def __init__(self) -> None:
        self._reads: dict[bytes, tuple[bytes | None, Revision]] = {}
        self._writes: dict[bytes, tuple[int, bytes]] = {}

    def has(self, key: bytes) -> bool:
        return key in self._writes or key in self._reads

    def value_of(self, key: bytes) -> bytes | None:
        if key not in self._writes:
            return self._reads[key][0]
        kind, value = self._writes[key]
        return None if kind == DELETE else written_value(kind, value)

    def note_read(self, key: bytes, value: bytes | None, revision: Revision) -> None:
        self._reads.setdefault(key, (value, revision))

    def put(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """With a ``ttl_ms`` of 0 the key keeps its expiry, as earlier writes of this attempt have left it."""
        former = self._writes.get(key)
        if former is None or ttl_ms:
            self._writes[key] = (PUT_EXPIRING, with_ttl(ttl_ms, value))
        elif former[0] == PUT_EXPIRING:
            self._writes[key] = (PUT_EXPIRING, former[1][:TTL_BYTES] + value)
        else:
            self._writes[key] = (PUT, value)

    def delete(self, key: bytes) -> None:
        self._writes[key] = (DELETE, b"")

    def forget_writes(self) -> None:
        self._writes.clear()

    def operations(self) -> list[Operation]:
        """The atomic batch that commits it. A single read needs none: it was true at one moment by itself."""
        reads, writes = self._reads, self._writes
        if not writes and len(reads) <= 1:
            return []
        operations = [(KEEP, key, b"", revision) for key, (_, revision) in reads.items() if key not in writes]
        for key, (kind, value) in writes.items():
            operations.append((kind, key, value, reads[key][1] if key in reads else ANY_REVISION))
        return operations


class KeyAccess(Protocol):
    """What counters need of the router's core."""

    def read(self, key: bytes, consistency: Consistency, deadline_us: int) -> ReadCall: ...

    def write(self, kind: int, key: bytes, value: bytes, condition: int, deadline_us: int) -> WriteCall: ...


class AddCall(Call):
    """One addition; ``total`` is the counter's value right after it."""

    __slots__ = ("amount", "total", "ttl_ms")

    def __init__(self, amount: int, ttl_ms: int, deadline_us: int) -> None:
        super().__init__(deadline_us)
        self.amount = amount
        self.ttl_ms = ttl_ms
        self.total = 0


class Additions:
    """All that waits for one counter goes into one conditional write, so the tasks of a program never conflict."""

    def __init__(self, core: KeyAccess, tasks: CoreTasks, exchange: Exchange) -> None:
        self._core = core
        self._tasks = tasks
        self._exchange = exchange
        self._waiting: dict[bytes, list[AddCall]] = {}

    def add(self, key: Given, amount: Given, ttl_ms: int, deadline_us: int) -> AddCall:
        """``ttl_ms`` counts if this addition creates the key; 0: it never expires."""
        check_key(key, self._exchange.limits)
        if isinstance(amount, bool) or not isinstance(amount, int):
            raise TypeError(f"an amount must be an int, not {type(amount).__name__}")
        if abs(amount) > AMOUNT_MAX:
            raise InvalidArgument("an amount must fit in 64 bits")
        call = AddCall(amount, ttl_ms, deadline_us)
        self._exchange.expiry_us = min(self._exchange.expiry_us, deadline_us)
        if key not in self._waiting:
            self._waiting[key] = []
            self._tasks.spawn(self._count(key))
        self._waiting[key].append(call)
        return call

    def expire(self, now_us: int, why: ShardraftError | None) -> int:
        """Fail the additions whose deadline has passed; the earliest that remains."""
        earliest = NEVER_US
        for calls in self._waiting.values():
            for call in calls:
                if call.deadline_us <= now_us:
                    self._exchange.fail(call, deadline_exceeded("unknown" if call.sent else "no", None, why))
                elif not call.done:
                    earliest = min(earliest, call.deadline_us)
        return earliest

    def _live(self, key: bytes) -> list[AddCall]:
        self._waiting[key] = [call for call in self._waiting[key] if not call.done]
        return list(self._waiting[key])

    def _count(self, key: bytes) -> Steps:
        conflicts = 0
        while calls := self._live(key):
            read = self._core.read(key, Consistency.LINEARIZABLE, _latest_deadline(calls))
            yield read
            if read.error is not None:
                self._fail(calls, read.error)
            elif read.values[0] is not None and not _NUMBER.fullmatch(read.values[0]):
                self._fail(calls, InvalidArgument(f"the value of {key!r} is not a whole number in decimal digits"))
            elif calls := self._live(key):
                write = self._write(key, calls, int(read.values[0] or b"0"), read.revisions[0])
                yield write
                conflicts = conflicts + 1 if isinstance(write.error, Conflict) else 0
                self._settle(calls, write.error)
                if conflicts:
                    yield self._tasks.sleep(self._tasks.conflict_wait_us(conflicts))
        del self._waiting[key]

    def _write(self, key: bytes, calls: Sequence[AddCall], total: int, revision: Revision) -> WriteCall:
        for call in calls:
            total += call.amount
            call.total, call.sent = total, True
        value = with_ttl(calls[0].ttl_ms if revision == ABSENT else 0, str(total).encode())
        return self._core.write(PUT_EXPIRING, key, value, revision, _latest_deadline(calls))

    def _settle(self, calls: Sequence[AddCall], error: ShardraftError | None) -> None:
        if error is None:
            for call in calls:
                self._exchange.complete(call)
        elif isinstance(error, Conflict):
            for call in calls:
                call.sent = False
        else:
            self._fail(calls, error)

    def _fail(self, calls: Sequence[AddCall], error: ShardraftError) -> None:
        for call in calls:
            self._exchange.fail(call, refusal(error, maybe_applied=False))


def _latest_deadline(calls: Sequence[AddCall]) -> int:
    return max([call.deadline_us for call in calls])
