"""Limits the number of concurrent calls. Further calls wait for a slot in arrival order."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any


class SlotWaiter:
    """A call that waits for a slot. Once ``granted`` is set, a slot is reserved for it until its caller resumes."""

    __slots__ = ("granted", "waiter")

    def __init__(self) -> None:
        self.granted = False
        self.waiter: Any = None


class CallSlots:
    """A fair semaphore for the calls of one router.

    A caller takes a free slot by decrementing ``free``, and returns it by incrementing ``free``. If no slot is free, it
    joins the queue. ``grant`` reserves a slot for a waiter however late that waiter resumes. If waiters were only
    woken, a new caller could take the slot first, and some waiters would starve.
    """

    __slots__ = ("free", "queue", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.free = size
        """The number of free slots. It is negative if calls that do not wait for a slot have exceeded the limit."""
        self.queue: OrderedDict[SlotWaiter, None] = OrderedDict()
        """The waiters, in arrival order. After ``grant``, this is empty or no slot is free."""

    def join(self) -> SlotWaiter:
        """Add a waiter to the back of the queue, and return it."""
        waiter = SlotWaiter()
        self.queue[waiter] = None
        return waiter

    def grant(self) -> list[SlotWaiter]:
        """Reserve the free slots for the waiters at the front of the queue, and return those waiters."""
        granted: list[SlotWaiter] = []
        while self.queue and self.free > 0:
            waiter, _ = self.queue.popitem(last=False)
            waiter.granted = True
            self.free -= 1
            granted.append(waiter)
        return granted

    def leave_queue(self, waiter: SlotWaiter) -> None:
        """End the wait of ``waiter``, whether it resumes or gives up.

        A slot that was reserved for it becomes free, and a resuming caller then takes it like any free slot.
        """
        if waiter.granted:
            self.free += 1
        else:
            self.queue.pop(waiter, None)
