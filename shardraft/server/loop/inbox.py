"""Lets the main loop wait for events or a deadline, and yield to the other trio tasks."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from shardraft.platform.clock import cpu_wait_us
from shardraft.server.loop.arrivals import Arrivals
from shardraft.storage.log.clock import now_us
from shardraft.types import NEVER_US

OTHERS_WAIT_US_MIN: Final = 4_000
OTHERS_WAIT_US_MAX: Final = 32_000
"""The limits of the interval at which a busy main loop yields to the other tasks. A turn is never interrupted for them.

Each pass of trio costs about as much as a turn, and most find nothing to do. So the interval doubles with each pass,
and returns to its minimum whenever another task is scheduled, as for each step of a new connection's handshake.
"""
SHORT_WAIT_US: Final = 5_000
SHORT_WAITS_OF_A_BUSY_LOOP: Final = 8
"""The main loop counts as busy after this many consecutive waits shorter than ``SHORT_WAIT_US``.

The number is high enough that the few frames of a heartbeat round do not make an idle host count as busy.
"""
CPU_WAIT_WINDOW_US: Final = 100_000
CPU_WAIT_SHARE_MIN: Final = 0.25
"""A busy main loop lacks CPU if it was runnable but not running for this share of the last window."""


class Inbox(trio.abc.Instrument):
    """Collects the main loop's events from sockets, threads, and tasks of the same trio run.

    Tasks use ``put`` and ``wake``, and threads use ``call_soon``. ``add``, ``remove`` and ``capacity`` implement the
    ``Readers`` protocol for connections, and ``clients`` does so for those of clients. All deadlines refer to
    ``clock``, the host's clock.
    """

    def __init__(
        self, events_max: int, clock: Callable[[], int] = now_us, cpu_wait: Callable[[], int | None] = cpu_wait_us
    ) -> None:
        self._clock = clock
        self._capacity_waiters = trio.lowlevel.ParkingLot()
        self.arrivals = Arrivals(events_max, clock, self._capacity_waiters.unpark_all)
        self.put = self.arrivals.put
        self.wake = self.arrivals.wake
        self.call_soon = self.arrivals.poller.call_soon
        self.add = self.arrivals.poller.add
        self.remove = self.arrivals.poller.remove
        self.clients = _ClientReaders(self)
        self._cpu_wait = cpu_wait
        self._window_began_us = 0
        self._window_cpu_wait_us: int | None = None
        """The result of ``cpu_wait`` when the window began."""
        self._short_waits = 0
        """Counts the waits that were shorter than ``SHORT_WAIT_US``. Two longer waits in a row reset it."""
        self._others_wait_us = OTHERS_WAIT_US_MIN
        self._loop_task: trio.lowlevel.Task | None = None
        self._timer_task: trio.lowlevel.Task | None = None
        self._timer: trio.CancelScope | None = None
        self._timer_due = False
        self._sleep_scope = trio.CancelScope()
        self._sleep_until_us = NEVER_US
        self._asleep_since_us: int | None = None

    def idle_us(self) -> int:
        """Return the total time for which the main loop has waited for work."""
        current_us = 0 if self._asleep_since_us is None else self._clock() - self._asleep_since_us
        return self.arrivals.idle_us + current_us

    async def capacity(self, *, of_clients: bool = False) -> None:
        """Wait while the queue of the clients, or that of all others, is full."""
        while not (self.arrivals.has_client_capacity() if of_clients else self.arrivals.has_capacity()):
            self.arrivals.is_capacity_wanted = True
            await self._capacity_waiters.park()

    async def sleep_coalesced(self, earliest_us: int, latest_us: int) -> None:
        """Sleep until the main loop's first wake-up after ``earliest_us``, but no later than ``latest_us``.

        Only one task may use this method.
        """
        self._sleep_until_us = earliest_us
        with trio.CancelScope() as self._sleep_scope:
            await trio.sleep(max(0, latest_us - self._clock()) / 1e6)
        self._sleep_until_us = NEVER_US

    async def wait(self, deadline_us: int) -> None:
        """Wait until ``arrivals`` has an event, the deadline passes, or ``wake`` is called."""
        if not self.arrivals.wait_if_busy(deadline_us):
            await self._let_others_run(deadline_us)
            self.arrivals.read_now()

    async def _let_others_run(self, deadline_us: int) -> None:
        """Wait in trio until there is work.

        Yields to the other tasks at least once, even if work is already pending.
        """
        arrivals = self.arrivals
        self._loop_task = trio.lowlevel.current_task()
        begun_us = self._clock()
        if not arrivals.has_events and not self._timer_due and begun_us < deadline_us:
            if self._timer is not None:
                self._timer.deadline = trio.current_time() + (deadline_us - begun_us) / 1e6
            arrivals.is_awaited = True
            self._asleep_since_us = begun_us
            try:
                await trio.lowlevel.wait_readable(arrivals.poller.fileno())
            finally:
                arrivals.is_awaited = False
                self._asleep_since_us = None
                arrivals.slept_us += self._clock() - begun_us
        else:
            await trio.lowlevel.checkpoint()
        self._timer_due = False
        ended_us = self._clock()
        if ended_us >= self._sleep_until_us:
            self._sleep_scope.cancel()
        if ended_us - begun_us < SHORT_WAIT_US:
            self._short_waits = min(self._short_waits + 1, 2 * SHORT_WAITS_OF_A_BUSY_LOOP)
        else:
            # On a saturated machine a single long wait only means that other processes were running.
            self._short_waits = max(self._short_waits - SHORT_WAITS_OF_A_BUSY_LOOP, 0)
        is_busy = self._short_waits >= SHORT_WAITS_OF_A_BUSY_LOOP
        arrivals.others_due_us = ended_us + self._others_wait_us if is_busy else 0
        self._others_wait_us = min(2 * self._others_wait_us, OTHERS_WAIT_US_MAX)
        if is_busy and ended_us >= self._window_began_us + CPU_WAIT_WINDOW_US:
            self._measure_cpu_wait(ended_us)

    def _measure_cpu_wait(self, now_us: int) -> None:
        before_us, after_us = self._window_cpu_wait_us, self._cpu_wait()
        if before_us is not None and after_us is not None:
            self.arrivals.lacks_cpu = after_us - before_us >= CPU_WAIT_SHARE_MIN * (now_us - self._window_began_us)
        self._window_began_us, self._window_cpu_wait_us = now_us, after_us

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Make a busy main loop yield soon, because ``task`` has work. trio calls this while ``run_timer`` runs."""
        if task is not self._loop_task and task is not self._timer_task:
            self._others_wait_us = OTHERS_WAIT_US_MIN
            self.arrivals.others_due_us = min(self.arrivals.others_due_us, self._clock() + OTHERS_WAIT_US_MIN)

    def close(self) -> None:
        """Close the poller. Call this only after the main loop and the disk threads have stopped."""
        self.arrivals.poller.close()

    async def run_timer(self) -> None:
        """Wake the main loop when its deadline passes. One long-lived task is cheaper than a timeout for each turn."""
        self._timer_task = trio.lowlevel.current_task()
        trio.lowlevel.add_instrument(self)
        try:
            while True:
                with trio.CancelScope(deadline=math.inf) as self._timer:
                    await trio.sleep_forever()
                self._timer_due = True
                self.wake()
        finally:
            trio.lowlevel.remove_instrument(self)


class _ClientReaders:
    """The ``Readers`` of client connections, whose sockets stay unread while requests gather."""

    def __init__(self, inbox: Inbox) -> None:
        self.add = inbox.arrivals.poller.add_client
        self.remove = inbox.remove
        self.capacity = partial(inbox.capacity, of_clients=True)
        self.put = inbox.arrivals.put_client
