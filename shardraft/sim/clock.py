"""Virtual time: the agenda of scheduled actions, and each process's drifting clock.

World times are integer microseconds since the start of the simulation. Actions that are due at the same time run in the
order in which they were scheduled, so a world has exactly one order of events.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from random import Random
from typing import Any, Final

Action = Callable[..., None]

_MILLION: Final = 1_000_000


def make_sampler(random: Random, between: tuple[int, int]) -> Callable[[], int]:
    """Return a function that draws random integers from the half-open range ``between``.

    The function is a faster equivalent of ``random.randrange(*between)``.
    """
    low, high = between
    count = high - low
    bits = count.bit_length()
    getrandbits = random.getrandbits

    def draw() -> int:
        number = getrandbits(bits)
        while number >= count:
            number = getrandbits(bits)
        return low + number

    return draw


class Agenda:
    """A priority queue of scheduled actions. Virtual time jumps from one action to the next."""

    __slots__ = ("_count", "_heap", "now_us")

    def __init__(self) -> None:
        self.now_us = 0
        self._count = 0
        self._heap: list[tuple[int, int, Action, tuple[Any, ...]]] = []

    def at(self, time_us: int, action: Action, *arguments: Any) -> None:
        """Schedule ``action(*arguments)`` for ``time_us``. If that time has passed, the action runs next."""
        self._count += 1
        heapq.heappush(self._heap, (time_us, self._count, action, arguments))

    def after(self, delay_us: int, action: Action, *arguments: Any) -> None:
        """Schedule ``action(*arguments)`` to run after ``delay_us``."""
        self._count += 1
        heapq.heappush(self._heap, (self.now_us + delay_us, self._count, action, arguments))

    def run_until(self, time_us: int) -> None:
        """Run all actions that are due at or before ``time_us``, then advance the time to ``time_us``."""
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= time_us:
            due_us, _, action, arguments = pop(heap)
            if due_us > self.now_us:
                self.now_us = due_us
            action(*arguments)
        self.now_us = max(self.now_us, time_us)


class DriftingClock:
    """One machine's monotonic clock, with its own origin and a rate error of at most ``rho_ppm``.

    ``drift_ppm`` is the number of microseconds that the clock gains per second; it is negative for a slow clock.
    """

    __slots__ = ("_agenda", "_origin_us", "_rate")

    def __init__(self, agenda: Agenda, origin_us: int, drift_ppm: int) -> None:
        self._agenda = agenda
        self._origin_us = origin_us
        self._rate = _MILLION + drift_ppm

    def now_us(self) -> int:
        """The current time on this clock."""
        return self._origin_us + self._agenda.now_us * self._rate // _MILLION

    def world_us(self, clock_us: int) -> int:
        """The first world time at which this clock shows at least ``clock_us``."""
        elapsed_us = clock_us - self._origin_us
        return -(-elapsed_us * _MILLION // self._rate)
