"""Finds the writes that a program has begun, wherever they wait. A lock's release and a closing router wait for them.

Ordinary writes are not registered, because that would add to the cost of each. The queues are searched instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import filterfalse
from typing import Protocol

from shardraft.types import NEVER_US
from shardraft_router.core.calls import AtomicCall, Call, UrgentWrite, WriteGroup
from shardraft_router.core.counters import AddCall, SumWrite
from shardraft_router.core.tasks import CoreTask
from shardraft_router.core.writes import WriteLane


class WriteQueues(Protocol):
    """The part of ``RouterCore`` that knows all writes."""

    @property
    def unqueued_writes(self) -> dict[Call, None]: ...

    def queued_writes(self) -> list[Call]: ...


class CompoundWrite(Call):
    """Represents a write that takes several calls, such as ``delete_prefix``, because no queue has it between them.

    It is in ``registry`` from ``begin`` to ``end``, or during a ``with`` block.
    """

    __slots__ = ("_registry", "awaited_locks", "blocks", "has_failed")

    def __init__(self, registry: dict[Call, None]) -> None:
        super().__init__(NEVER_US)
        self._registry = registry
        self.has_failed = False
        """Whether the write ended with an exception, and so may have left one of its calls behind."""
        self.awaited_locks: list[bytes] = []
        """The locks that a transaction's function is waiting for. Their releases must pass it, or both would wait."""
        self.blocks: Sequence[object] | None = None
        """For a transaction, the blocks of locks that have started it. Other blocks wait only for its commit."""

    def begin(self) -> None:
        self.done = False
        if self.awaited_locks:
            self.awaited_locks = []  # The function has returned, so the tasks that still wait do not delay it.
        self._registry[self] = None

    def end(self) -> None:
        self.done = True
        self._registry.pop(self, None)

    def __enter__(self) -> None:
        self.begin()

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self.has_failed = kind is not None
        self.end()


class SlotWait(Call):
    """Represents a write that waits for a call slot or the cluster's limits. Its call will have the same deadline."""

    __slots__ = ()


class UnrelatedWrites:
    """The writes that were running outside a lock's ``lane`` at its acquisition. Its release does not wait for them.

    Many writes may be queued, so they are copied and compared as a whole, and examined only if that is not enough.
    """

    def __init__(self, parts: list[Call], lane: WriteLane, queues: WriteQueues) -> None:
        self._parts = parts
        # A write that waits for a slot has no lane yet, so it may belong to the lock's shard.
        self._related: list[Call] = [call for call in queues.unqueued_writes if isinstance(call, SlotWait)]
        lane.collect_calls(self._related)

    def other_calls(self, parts: list[Call]) -> list[Call]:
        """Return the program's calls that ``parts`` serve, without the unrelated ones."""
        unrelated = set(self._parts)
        unrelated.difference_update(self._related)
        rest = list(filterfalse(unrelated.__contains__, parts))
        calls = _served_by(rest)
        if any(isinstance(call, (WriteGroup, AddCall)) for call in calls):  # These calls can get new parts.
            unrelated = set(_served_by(self._parts)).difference(_served_by(self._related))
            return [call for call in calls if call not in unrelated]
        return calls

    def forget_ended(self) -> None:
        """Drop the writes that have ended, so that a lock that is held for long does not keep their values alive."""
        self._parts = [call for call in _served_by(self._parts) if not call.done]
        self._related = [call for call in _served_by(self._related) if not call.done]


class EarlierWrites:
    """The program's writes, to any shard, that were unfinished or in a live batch when this object was created.

    For the release of ``lock``, it omits the ``unrelated`` ones, the transactions that wait for that lock, and the
    transactions that its ``block``, if any, has not started.
    """

    def __init__(
        self, queues: WriteQueues, unrelated: UnrelatedWrites | None = None, lock: bytes = b"", block: object = None
    ) -> None:
        self._queues = queues
        self._lock, self._block = lock, block
        calls = queues.queued_writes()
        if calls:
            calls = _served_by(calls) if unrelated is None else unrelated.other_calls(calls)
        self._calls = set(calls)
        self._unfinished = [call for call in calls if not call.done and not self._is_foreign_transaction(call)]
        self._slot_deadlines_us: set[int] = set()
        self._has_failed_compound = False

    def have_ended(self) -> bool:
        """Return whether each write has returned, failed or been cancelled."""
        unfinished = self._unfinished
        while unfinished and (unfinished[-1].done or self._awaits_lock(unfinished[-1])):
            call = unfinished.pop()
            if isinstance(call, SlotWait):
                self._slot_deadlines_us.add(call.deadline_us)
            elif isinstance(call, CompoundWrite) and call.has_failed:
                self._has_failed_compound = True
            if not unfinished and (self._slot_deadlines_us or self._has_failed_compound):
                self._add_successors()
        return not unfinished

    def _is_foreign_transaction(self, call: Call) -> bool:
        blocks = call.blocks if isinstance(call, CompoundWrite) else None
        return self._block is not None and blocks is not None and self._block not in blocks

    def _awaits_lock(self, call: Call) -> bool:
        return isinstance(call, CompoundWrite) and self._lock in call.awaited_locks

    def has_ended_call_in(self, parts: Sequence[Call]) -> bool:
        """Return whether ``parts``, the calls of a batch, serve one of the writes although it has ended."""
        return bool(self._calls) and any(call.done and call in self._calls for call in _served_by(parts))

    def _add_successors(self) -> None:
        """Add the calls that have followed a wait for a slot, or that a failed compound write may have left behind."""
        for call in _served_by(self._queues.queued_writes()):
            # A failed write cancels its calls, except that a state machine's task still appends its command.
            is_left_behind = self._has_failed_compound and (call.done or isinstance(call.group, CoreTask))
            is_successor = is_left_behind or call.deadline_us in self._slot_deadlines_us
            if is_successor and not isinstance(call, (SlotWait, CompoundWrite)):
                self._unfinished.append(call)
                self._calls.add(call)
        self._slot_deadlines_us.clear()
        self._has_failed_compound = False


def _served_by(parts: Sequence[Call]) -> list[Call]:
    return [call for part in parts for call in _program_calls(part)]


def _program_calls(part: Call) -> Sequence[Call]:
    """Return the program's calls that ``part`` serves; none if it only maintains a lock or a registration."""
    if isinstance(part, UrgentWrite) or (isinstance(part, AtomicCall) and part.is_claim_write):
        return []
    if isinstance(part, SumWrite):
        return part.calls
    group = part.group
    return [group] if isinstance(group, WriteGroup) else [part]
