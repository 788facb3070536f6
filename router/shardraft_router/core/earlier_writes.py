"""Finds the writes that a program has begun, wherever they wait. A lock's release and a closing router wait for them.

Ordinary writes are not registered, because that would add to the cost of each. The queues are searched instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shardraft.types import NEVER_US
from shardraft_router.core.calls import AtomicCall, Call, UrgentWrite, WriteGroup
from shardraft_router.core.counters import SumWrite
from shardraft_router.core.tasks import CoreTask
from shardraft_router.core.writes import WriteLane


class WriteQueues(Protocol):
    """The part of ``RouterCore`` that knows all writes."""

    def queued_writes(self) -> list[Call]: ...


class CompoundWrite(Call):
    """Represents a write that takes several calls, such as ``delete_prefix``, because no queue has it between them.

    It is in ``registry`` from ``begin`` to ``end``, or during a ``with`` block.
    """

    __slots__ = ("_registry", "has_failed")

    def __init__(self, registry: dict[Call, None]) -> None:
        super().__init__(NEVER_US)
        self._registry = registry
        self.has_failed = False
        """Whether the write ended with an exception, and so may have left one of its calls behind."""

    def begin(self) -> None:
        self.done = False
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


class EarlierWrites:
    """The program's writes, to any shard, that were unfinished or in a live batch when this object was created.

    It omits the ``unrelated`` ones.
    """

    def __init__(self, queues: WriteQueues, unrelated: set[Call] | None = None) -> None:
        self._queues = queues
        self._unfinished = [call for call in self._search() if unrelated is None or call not in unrelated]
        self._calls = set(self._unfinished)
        self._slot_deadlines_us: set[int] = set()
        self._has_failed_compound = False

    def have_ended(self) -> bool:
        """Return whether each write has returned, failed or been cancelled."""
        unfinished = self._unfinished
        while unfinished and unfinished[-1].done:
            call = unfinished.pop()
            if isinstance(call, SlotWait):
                self._slot_deadlines_us.add(call.deadline_us)
            elif isinstance(call, CompoundWrite) and call.has_failed:
                self._has_failed_compound = True
            if not unfinished and (self._slot_deadlines_us or self._has_failed_compound):
                self._add_successors()
        return not unfinished

    def includes(self, part: Call) -> bool:
        """Return whether ``part``, a call in a batch, belongs to one of the writes."""
        return not self._calls.isdisjoint(_program_calls(part))

    def _add_successors(self) -> None:
        """Add the calls that have followed a wait for a slot, or that a failed compound write may have left behind."""
        for call in self._search():
            # A failed write cancels its calls, except that a state machine's task still appends its command.
            is_left_behind = self._has_failed_compound and (call.done or isinstance(call.group, CoreTask))
            is_successor = is_left_behind or call.deadline_us in self._slot_deadlines_us
            if is_successor and not isinstance(call, (SlotWait, CompoundWrite)):
                self._unfinished.append(call)
                self._calls.add(call)
        self._slot_deadlines_us.clear()
        self._has_failed_compound = False

    def _search(self) -> list[Call]:
        return [call for part in self._queues.queued_writes() for call in _program_calls(part)]


def writes_outside(lane: WriteLane, queues: WriteQueues) -> set[Call]:
    """Return the program's writes that have no part in ``lane``, and do not wait for a slot."""
    outside = {call for part in queues.queued_writes() for call in _program_calls(part) if type(call) is not SlotWait}
    if outside:
        inside: list[Call] = []
        lane.collect_calls(inside)
        for part in inside:
            outside.difference_update(_program_calls(part))
    return outside


def _program_calls(part: Call) -> Sequence[Call]:
    """Return the program's calls that ``part`` serves; none if it only maintains a lock or a registration."""
    if isinstance(part, UrgentWrite) or (isinstance(part, AtomicCall) and part.is_withdrawal):
        return []
    if isinstance(part, SumWrite):
        return part.calls
    group = part.group
    return [group] if isinstance(group, WriteGroup) else [part]
