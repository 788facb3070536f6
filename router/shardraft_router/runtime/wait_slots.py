"""Reusable slots in which trio tasks wait, so that a wait allocates only a generator.

To suspend, a trio task yields a trap object that holds an abort function, which ends the wait on cancellation. Trio's
documented API creates both for each wait, and an outcome for each wake. A slot reuses them, which saves about 1.4 us of
the 5 to 8 us that a call costs. Trio does not guarantee that a trap can be reused, so ``tests/router/test_waiting.py``
checks that. This module is compiled; trio's functions are passed in, not imported.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Any, Final

from shardraft_router.runtime.waiting import Awaited, wrong_caller_error

_IDENT: Final = get_ident
"""A local alias, because compiled code looks up its own names faster than imported names."""

Abandon = Callable[[Any], object]


class WaitSlot:
    """The state of one waiting task, reused for later waits. The task yields ``trap`` to suspend itself."""

    __slots__ = ("_slots", "abandon", "call", "task", "trap")

    def __init__(self, slots: WaitSlots) -> None:
        self._slots = slots
        self.call: Any = None
        self.abandon: Any = None
        self.task: Any = None
        self.trap: Any = slots.trap_of(self.abort)

    def abort(self, _: object) -> Any:
        """Abandon the call and free the slot. Trio calls this to cancel the waiting task, and then reschedules it."""
        call, abandon = self.call, self.abandon
        call.waiter = None
        self._slots.leave(self)
        abandon(call)
        return self._slots.aborted


class WaitSlots:
    """The pool of wait slots for one router in one trio run.

    ``yielding`` is the generator function that yields a trap. ``trap_of`` creates the trap for an abort function.
    ``woken`` is the outcome that ``reschedule`` passes to a task, and ``aborted`` is the result of an abort function.
    """

    def __init__(
        self,
        *,
        current_task: Callable[[], Any],
        reschedule: Callable[[Any, Any], None],
        yielding: Callable[[Any], Awaitable[None]],
        trap_of: Callable[[Callable[[Any], Any]], Any],
        woken: Any,
        aborted: Any,
    ) -> None:
        self.trap_of = trap_of
        self.aborted = aborted
        self._current_task = current_task
        self._reschedule = reschedule
        self._yielding = yielding
        self._woken = woken
        self._opened_in = get_ident()
        self._free: list[WaitSlot] = []
        self._all: list[WaitSlot] = []

    def check_caller(self) -> None:
        if _IDENT() != self._opened_in:
            raise wrong_caller_error("thread")

    def wait(self, call: Awaited, abandon: Abandon) -> Awaitable[None]:
        free = self._free
        slot = free.pop() if free else self._new_slot()
        slot.task = self._current_task()
        slot.call = call
        slot.abandon = abandon
        call.waiter = slot
        return self._yielding(slot.trap)

    def _new_slot(self) -> WaitSlot:
        slot = WaitSlot(self)
        self._all.append(slot)
        return slot

    def awaited(self) -> list[Awaited]:
        return [slot.call for slot in self._all if slot.call is not None]

    def wake(self, call: Awaited) -> None:
        slot = call.waiter
        if slot is not None:
            call.waiter = None
            task = slot.task
            # Trio cannot cancel this wait once the task is rescheduled, so the slot can be reused before the task runs.
            self._reschedule(task, self._woken)
            self.leave(slot)

    def leave(self, slot: WaitSlot) -> None:
        """Clear ``slot`` and return it to the pool."""
        slot.task = slot.call = slot.abandon = None
        self._free.append(slot)
