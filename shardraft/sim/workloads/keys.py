"""The basic workload: clients read and write keys, and their calls and results form the history.

Each client runs a few concurrent tasks on one router core, so that operations coalesce. There are a few hot keys and
many cold keys. Every value is unique, so a value that is read identifies its write. Each result is compared with the
oracle immediately, and the linearizability checker checks the history of all clients at the end.
"""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Final

import attrs

from shardraft.config import Limits
from shardraft.errors import Conflict, InvalidArgument, ShardraftError, TooLarge
from shardraft.kv.commands import ABSENT, ANY_REVISION, DELETE, PUT, Outcome
from shardraft.requests import Consistency
from shardraft.sim.checks.history import Operation, OperationKind
from shardraft.sim.checks.invariants import ResultChecks
from shardraft.sim.client import SimClient
from shardraft.sim.clock import Agenda
from shardraft.sim.failure import SimulationFailure
from shardraft_router.core.calls import AtomicCall, Call, ReadCall, WriteCall, WriteGroup

HOT_KEYS: Final = tuple(b"hot-%d" % number for number in range(3))
COLD_KEYS: Final = tuple(b"cold-%d" % number for number in range(80))
TAGGED_KEYS: Final = tuple(b"{tag}%d" % number for number in range(4))
"""Keys with one hash tag. They share a slot and therefore a shard, so an atomic batch on them stays in one shard."""

_READS: Final = (0.1, 0.35, 0.8)
_VALUE_BYTES: Final = (8, 8, 8, 60, 400)
_HURRIED_READS: Final = 30
_HURRIED_TIMEOUT_US: Final = 100_000
_HURRIED_INTERVAL_US: Final = 300
"""The time between two hurried reads, so that they do not share one request."""


@attrs.frozen(slots=True, kw_only=True)
class WorkloadOptions:
    """The number and behaviour of the basic workload's clients."""

    clients: int = 4
    tasks: int = 2
    """Number of concurrent tasks per client."""
    think_ms: int = 240
    """A task's longest pause between two operations."""
    stale: float = 0.25
    """Fraction of reads that are stale reads, which any replica may answer."""
    hot: float = 0.5
    """Fraction of operations that use the few hot keys."""
    hurry: float = 0.1
    """Fraction of operations whose timeout is at most ``hurry_ms``."""
    hurry_ms: int = 400
    burst_ms: int = 0
    """If not 0, pauses end at multiples of this time, and a third of the writes are atomic batches."""
    call_slots: int = 0
    """Number of a client's tasks that may have a call in flight at the same time. 0 means no limit."""
    bytes_per_second: int = 0
    """Bandwidth of each client's network link. 0 means no limit."""


@attrs.define(slots=True)
class WorkloadCounts:
    """Number of operations with each kind of outcome."""

    acknowledged: int = 0
    refused: int = 0
    unknown: int = 0
    reads: int = 0
    stale_reads: int = 0
    cancelled: int = 0


class History:
    """The calls and returns of all clients, in one total order."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self._position = 0

    def next_position(self) -> int:
        """Allocate the position of the next call or return in the total order."""
        self._position += 1
        return self._position


@attrs.define(slots=True, eq=False)
class Started:
    """An operation in flight: its history entries, one per key, and the task that waits for it."""

    operations: tuple[Operation, ...]
    task: Task
    call: Call | None = None


class Task:
    """One of a client's concurrent tasks, which alternates between operations and pauses."""

    def __init__(self, workload: Workload, client: SimClient, reads: float) -> None:
        self.client = client
        self.reads = reads
        """Fraction of this task's operations that are reads."""
        self._workload = workload

    def resume(self) -> None:
        """Begin the next operation, unless the workload has stopped."""
        self._workload.begin(self)


class HurriedRead(Task):
    """A task that makes one read with a short timeout, and then ends."""

    def resume(self) -> None:
        pass


class Workload:
    """Chooses random operations, submits them, and records the outcome of each."""

    def __init__(
        self,
        agenda: Agenda,
        random: Random,
        options: WorkloadOptions,
        checker: ResultChecks,
        limits: Limits | None = None,
    ) -> None:
        self.history = History()
        self.counts = WorkloadCounts()
        self.running = True
        self._agenda = agenda
        self._random = random
        self._options = options
        self._checker = checker
        self._value_bytes_max = (limits or Limits()).value_bytes_max
        self.refused_values: set[bytes] = set()
        """Values of writes that were reported as definitely not applied. Never iterated, so the set's order is
        irrelevant.
        """
        self.values: set[bytes] = set()
        """The values of all writes. Never iterated."""
        self._seen: dict[bytes, int] = {}
        """The revision of each key that any client saw last. A conditional put uses it as its expected revision."""
        self._in_flight: dict[Started, None] = {}
        self._clients: list[SimClient] = []
        self._writes = (
            *[self._begin_put] * 8,
            *[self._begin_delete] * 2,
            *[self._begin_conditional_put] * 4,
            self._begin_put_many,
            *[self._begin_atomic] * (8 if options.burst_ms else 1),
        )

    def start(self, client: SimClient) -> None:
        """Start a client's tasks. Some clients read most of the time, and others rarely."""
        self._clients.append(client)
        reads = self._random.choice(_READS)
        for _ in range(self._options.tasks):
            self._agenda.after(self._random.randrange(1000, 100_000), Task(self, client, reads).resume)

    def add_hurried_reads(self) -> None:
        """Start so many reads that a slow host cannot serve them within their timeout."""
        for number in range(_HURRIED_READS if self._clients else 0):
            task = HurriedRead(self, self._clients[number % len(self._clients)], 1.0)
            self._agenda.after(number * _HURRIED_INTERVAL_US, self.begin, task)

    def begin(self, task: Task) -> None:
        """Begin the next operation of ``task`` as soon as its client has a free call slot."""
        if not self.running:
            return
        crowd = task.client.crowd
        if crowd is None:
            self._begin(task)
        else:
            crowd.enter(partial(self._begin, task), partial(self._pause, task))

    def _pause(self, task: Task) -> None:
        pause_us = self._random.randrange(0, self._options.think_ms * 1000)
        if self._options.burst_ms:
            pause_us += -(self._agenda.now_us + pause_us) % (1000 * self._options.burst_ms)
        self._agenda.after(pause_us, task.resume)

    def _release_slot(self, task: Task) -> None:
        if task.client.crowd is not None:
            task.client.crowd.leave()

    def _begin(self, task: Task) -> None:
        if not self.running:
            self._release_slot(task)
            return
        started = (
            self._random.choice(self._writes)(task) if self._random.random() >= task.reads else self._begin_get(task)
        )
        assert started.call is not None
        task.client.track(started.call).waiter = started
        self._in_flight[started] = None
        if self._random.random() < 0.01:
            self._agenda.after(self._random.randrange(1, 40_000), self._cancel, started)
        if self._options.burst_ms:
            self._agenda.after(1, task.client.pump)  # The calls of a burst share a flush.
        else:
            task.client.pump()

    # Starting operations.

    def _begin_put(self, task: Task) -> Started:
        key, value = self._key(), self._value()
        return self._write(task, PUT, key, value, ANY_REVISION)

    def _begin_delete(self, task: Task) -> Started:
        return self._write(task, DELETE, self._key(), b"", ANY_REVISION)

    def _begin_conditional_put(self, task: Task) -> Started:
        key = self._key()
        return self._write(task, PUT, key, self._value(), self._seen.get(key, ABSENT))

    def _write(self, task: Task, kind: int, key: bytes, value: bytes, condition: int) -> Started:
        started = self._started(task, (self._operation(kind, key, value, condition),))
        started.call = task.client.core.write(kind, key, value, condition, self._deadline_us(task))
        return started

    def _begin_put_many(self, task: Task) -> Started:
        keys = dict.fromkeys(self._key() for _ in range(self._random.randrange(2, 6)))
        items = [(key, self._value()) for key in keys]
        started = self._started(task, tuple(self._operation(PUT, *item, ANY_REVISION) for item in items))
        names, values = zip(*items, strict=True)
        started.call = task.client.core.put_many(names, values, self._deadline_us(task))
        return started

    def _begin_atomic(self, task: Task) -> Started:
        keys = self._random.sample(TAGGED_KEYS, 2)
        condition = self._seen.get(keys[0], ABSENT) if self._random.random() < 0.5 else ANY_REVISION
        writes = [(PUT, keys[0], self._value(), condition), (PUT, keys[1], self._value(), ANY_REVISION)]
        started = self._started(task, tuple(self._operation(*write) for write in writes))
        started.call = task.client.core.write_atomic(writes, self._deadline_us(task))
        return started

    def _begin_get(self, task: Task) -> Started:
        is_stale = self._random.random() < self._options.stale
        consistency = Consistency.STALE if is_stale else Consistency.LINEARIZABLE
        key = self._key()
        started = self._started(task, (Operation(key, OperationKind.GET, self.history.next_position(), None),))
        started.call = task.client.core.read(key, consistency, self._deadline_us(task))
        return started

    def _operation(self, kind: int, key: bytes, value: bytes, condition: int) -> Operation:
        called = self.history.next_position()
        if kind == PUT:
            return Operation(key, OperationKind.PUT, called, None, value, condition)
        return Operation(key, OperationKind.DELETE, called, None, None, condition)

    def _started(self, task: Task, operations: tuple[Operation, ...]) -> Started:
        return Started(operations, task)

    def _key(self) -> bytes:
        draw = self._random.random()
        keys = HOT_KEYS if draw < self._options.hot else COLD_KEYS if draw < 0.95 else TAGGED_KEYS
        return self._random.choice(keys)

    def _value(self) -> bytes:
        return self.new_value(self._random.choice(_VALUE_BYTES))

    def new_value(self, padding_bytes: int) -> bytes:
        """Return a unique value, which the final checks allow to be written at most once."""
        value = b"%d-" % (len(self.values) + 1) + b"." * padding_bytes
        self.values.add(value)
        return value

    def _deadline_us(self, task: Task) -> int:
        timeout_us = 10_000_000
        if isinstance(task, HurriedRead):
            timeout_us = _HURRIED_TIMEOUT_US
        elif self._random.random() < self._options.hurry:
            timeout_us = self._random.randrange(2_000, self._options.hurry_ms * 1000)
        return task.client.clock.now_us() + timeout_us

    # Recording outcomes.

    def completed(self, call: Call) -> None:
        """Record and check the result of a completed call, and schedule its task's next operation."""
        started = call.waiter
        if not isinstance(started, Started):
            return  # The call belongs to another workload.
        del self._in_flight[started]
        if isinstance(call, ReadCall):
            self._read_done(started, call)
        elif isinstance(call, WriteGroup):
            for operation, outcome in zip(started.operations, call.outcomes, strict=True):
                self._put_done(operation, call.error if outcome is None else outcome)
        elif isinstance(call, WriteCall):
            self._write_done(started.operations[0], call.error, call.revision)
        else:
            assert isinstance(call, AtomicCall)
            self._atomic_done(started, call)
        self._release_slot(started.task)
        self._pause(started.task)

    def _read_done(self, started: Started, call: ReadCall) -> None:
        operation = started.operations[0]
        if call.error is not None:
            if isinstance(call.error, TooLarge | InvalidArgument):
                raise SimulationFailure(f"a read of {operation.key!r} was refused for another: {call.error}")
            self.counts.refused += 1
            return
        value, revision = call.values[0], call.revisions[0]
        self._checker.check_read_result(operation.key, revision, value, call.applied_index)
        self._seen[operation.key] = revision
        if call.consistency is Consistency.STALE:
            self.counts.stale_reads += 1
            return
        self.counts.reads += 1
        self._returned(operation, value, None, revision)

    def _put_done(self, operation: Operation, outcome: int | ShardraftError | None) -> None:
        if isinstance(outcome, ShardraftError):
            self._write_done(operation, outcome, 0)
        else:
            assert outcome is not None, "a completed group must have an outcome for every key"
            self._write_done(operation, None, outcome)

    def _write_done(self, operation: Operation, error: ShardraftError | None, revision: int) -> None:
        if isinstance(error, Conflict):
            self._acknowledged(operation, Outcome.CONFLICT, error.found_revision)
        elif error is not None:
            if isinstance(error, TooLarge | InvalidArgument) and len(operation.value or b"") <= self._value_bytes_max:
                raise SimulationFailure(f"a write of {operation.key!r} was refused for another: {error}")
            self._failed(operation, error.applied)
        elif operation.kind is OperationKind.PUT:
            self._checker.check_write_result(operation.key, revision, operation.value)
            self._acknowledged(operation, Outcome.WRITTEN, revision)
        elif revision:
            self._checker.check_write_result(operation.key, revision, None)
            self._acknowledged(operation, Outcome.DELETED, revision)
        else:
            self._acknowledged(operation, Outcome.MISSING, 0)

    def _acknowledged(self, operation: Operation, outcome: Outcome, revision: int) -> None:
        self.counts.acknowledged += 1
        self._seen[operation.key] = revision if operation.kind is OperationKind.PUT else 0
        self._returned(operation, operation.value, outcome, revision)

    def _returned(self, operation: Operation, value: bytes | None, outcome: Outcome | None, revision: int) -> None:
        key, kind, called, condition = operation.key, operation.kind, operation.called, operation.condition
        returned = self.history.next_position()
        completed = Operation(key, kind, called, returned, value, condition, outcome, revision)
        self.history.operations.append(completed)

    def _failed(self, operation: Operation, applied: str) -> None:
        """Record a failed write.

        A write that was definitely not applied must have no effect, so it is left out of the history. A write with an
        unknown outcome is added without a return position.
        """
        if applied == "no":
            self.counts.refused += 1
            if operation.value is not None:
                self.refused_values.add(operation.value)
        else:
            self.counts.unknown += 1
            self.history.operations.append(operation)

    def _atomic_done(self, started: Started, call: AtomicCall) -> None:
        if isinstance(call.error, Conflict):
            # A batch that conflicts writes nothing, and is left out of the history.
            self.counts.refused += 1
            return
        if isinstance(call.error, TooLarge):
            for operation in started.operations:  # One value is too large, so the entire batch is rejected.
                self._failed(operation, call.error.applied)
            return
        for position, operation in enumerate(started.operations):
            self._write_done(operation, call.error, 0 if call.error else call.revisions[position])

    def _cancel(self, started: Started) -> None:
        if started not in self._in_flight or started.call is None:
            return
        del self._in_flight[started]
        self.counts.cancelled += 1
        call = started.call
        outcomes = call.outcomes if isinstance(call, WriteGroup) else [None] * len(started.operations)
        applied = started.task.client.core.cancel(call)
        for operation, outcome in zip(started.operations, outcomes, strict=True):
            if outcome is not None:
                self._put_done(operation, outcome)
            elif not isinstance(call, ReadCall):
                self._failed(operation, applied)
        started.task.client.pump()
        self._release_slot(started.task)
        started.task.resume()

    def check_call_slots(self, client: SimClient) -> None:
        """Raise ``SimulationFailure`` if ``client`` has leaked a call slot."""
        if client.crowd is not None:
            client.crowd.check(sum([started.task.client is client for started in self._in_flight]))

    @property
    def is_idle(self) -> bool:
        """Whether every call was reported as completed, or was cancelled."""
        return not self._in_flight

    def finish(self) -> list[Operation]:
        """Stop the workload and return the complete history.

        Writes that are still in flight have an unknown outcome.
        """
        self.running = False
        waiting = [
            operation
            for started in self._in_flight
            if not isinstance(started.call, ReadCall)
            for operation in started.operations
        ]
        return self.history.operations + waiting
