"""Reusable slots in which trio's tasks wait, so that a wait allocates nothing but a generator.

To park a task, trio takes a trap that holds the function which ends the wait on cancellation. Its documented way makes
both anew for each wait, and an outcome for each wake. A slot keeps them, which saves about 1.4 us of the 5 to 8 that a
call costs. trio does not promise that a trap may be used twice; ``tests/router/test_waiting.py`` checks it. This module
is compiled, and knows trio only by the functions that it is given.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Any, Final

from shardraft_router.runtime.waiting import Awaited, elsewhere

_IDENT: Final = get_ident
"""Compiled code finds a name of its own faster than one that it imports."""

Abandon = Callable[[Any], object]


class WaitSlot:
    """A place for one task at a time. ``trap`` is what the task yields."""

    __slots__ = ("_slots", "abandon", "call", "task", "trap")

    def __init__(self, slots: WaitSlots) -> None:
        self._slots = slots
        self.call: Any = None
        self.abandon: Any = None
        self.task: Any = None
        self.trap: Any = slots.trap_of(self.abort)

    def abort(self, _: object) -> Any:
        """Trio cancels the task that waits here, and wakes it itself."""
        call, abandon = self.call, self.abandon
        call.waiter = None
        self._slots.leave(self)
        abandon(call)
        return self._slots.aborted


class WaitSlots:
    """All places of one trio run, and its thread.

    ``yielding`` is the generator function that yields a trap, ``trap_of`` makes the trap that goes with an abort
    function, and ``woken`` is what ``reschedule`` hands to a task.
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

    def check_caller(self) -> None:
        if _IDENT() != self._opened_in:
            raise elsewhere("thread")

    def wait(self, call: Awaited, abandon: Abandon) -> Awaitable[None]:
        free = self._free
        slot = free.pop() if free else WaitSlot(self)
        slot.task = self._current_task()
        slot.call = call
        slot.abandon = abandon
        call.waiter = slot
        return self._yielding(slot.trap)

    def wake(self, call: Awaited) -> None:
        slot = call.waiter
        if slot is not None:
            call.waiter = None
            task = slot.task
            # From here on trio cannot cancel this wait any more, so another may have the place before the task runs.
            self._reschedule(task, self._woken)
            self.leave(slot)

    def leave(self, slot: WaitSlot) -> None:
        """The place is free."""
        slot.task = slot.call = slot.abandon = None
        self._free.append(slot)
