"""How many calls may be under way at a time, and who is next: first come, first served."""

from __future__ import annotations

from collections import OrderedDict
from typing import Any


class SlotWaiter:
    """A call that waits for a place. Once ``granted``, the place is kept for it until it comes."""

    __slots__ = ("granted", "waiter")

    def __init__(self) -> None:
        self.granted = False
        self.waiter: Any = None


class CallSlots:
    """``free`` places, none as long as anybody waits for one.

    Who finds a free place takes it: ``free -= 1``; who leaves calls ``leave``. Who finds none joins the line, and has
    the place as soon as it is granted, however late it comes: a place that was only announced would go to whoever asks
    first, and some would wait for ever. Below 0 there are calls under way that wait for no place.
    """

    __slots__ = ("free", "line", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.free = size
        self.line: OrderedDict[SlotWaiter, None] = OrderedDict()

    def join(self) -> SlotWaiter:
        """Wait in line."""
        turn = SlotWaiter()
        self.line[turn] = None
        return turn

    def grant(self) -> list[SlotWaiter]:
        """The first in line, as many as there are free places: theirs from here on."""
        granted: list[SlotWaiter] = []
        while self.line and self.free > 0:
            turn, _ = self.line.popitem(last=False)
            turn.granted = True
            self.free -= 1
            granted.append(turn)
        return granted

    def come(self, turn: SlotWaiter) -> None:
        """Whoever was granted a place is there, and takes it as if it had been free; or does not want it any more."""
        if turn.granted:
            self.free += 1
        else:
            self.line.pop(turn, None)
