"""Gives handshakes a share of the process's time, and decides which go first (docs/protocol/connections.md)."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NoReturn, TypeAlias

import trio

from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.tls.credentials import HOST_PROTOCOL
from shardraft.transport.flow import nothing

HANDSHAKES_PER_PASS: Final = 16
"""The most handshake steps, of up to a few milliseconds each, that begin between two turns of the main loop."""
HANDSHAKE_SHARE: Final = 0.5
"""The share of its time that a process spends on handshakes while more of them wait."""
IDLE_HANDSHAKE_SHARE: Final = 0.8
"""The share while the main loop has little to do, as after a restart."""
LOOP_BUSY_SHARE_MIN: Final = 0.15
"""A main loop that works for this share of the time has more than a little to do. It can get 20 % in any case."""
LOOP_WINDOW_SECONDS: Final = 0.1
"""The time over which that share is measured."""
BURST_SECONDS: Final = 0.05
"""The most unused time that handshakes can save up. A burst that needs less is not delayed."""
CHARGE_SECONDS_MAX: Final = 0.05
"""A step that takes longer was interrupted by a pause of the process, for which handshakes must not pay."""
FIFO_SECONDS_MAX: Final = 0.25
"""Once a new client has waited this long, the newest goes first, because the oldest may give up in its handshake."""

Step: TypeAlias = Callable[[], None]
"""Lets a handshake begin or continue. It must not block."""


def is_tls_of_host(first_bytes: bytes) -> bool:
    """Returns whether a TLS handshake claims to come from a host or learner. The claim only decides its priority."""
    return HOST_PROTOCOL.encode() in first_bytes


def never_idle() -> int:
    """The idle time of a main loop that is not measured."""
    return 0


class TimeShare(trio.abc.Instrument):
    """A token bucket of time. It is charged with the running time of the tasks that are metered.

    ``loop_idle_us`` returns the total time for which the main loop has waited for work.
    """

    def __init__(self, loop_idle_us: Callable[[], int]) -> None:
        self.spent_seconds = 0.0
        """The running time since the caller last reset this, including pauses of the process."""
        self._share = HANDSHAKE_SHARE
        self._loop_idle_us = loop_idle_us
        self._window_began = -float("inf")
        self._window_idle_us = 0
        """The result of ``loop_idle_us`` when the window began."""
        self._repaid_at = -float("inf")
        """The time at which the bucket is full again."""
        self._tasks: set[trio.lowlevel.Task] = set()
        self._step_began = 0.0

    def charge_since(self, began: float) -> None:
        """Charge the time from ``began`` until now."""
        now = trio.current_time()
        self.spent_seconds += now - began
        seconds = min(now - began, CHARGE_SECONDS_MAX)
        self._repaid_at = max(self._repaid_at, now - seconds) + seconds / self._share

    async def wait(self) -> None:
        """Wait until the present debt is repaid. Later charges do not prolong the wait, so no waiter starves."""
        now = trio.current_time()
        if now - self._window_began >= LOOP_WINDOW_SECONDS:
            self._choose_share(now)
        due = self._repaid_at - BURST_SECONDS / HANDSHAKE_SHARE
        if due > now:
            await trio.sleep_until(due)

    def _choose_share(self, now: float) -> None:
        idle_us = self._loop_idle_us()
        busy_share = 1 - (idle_us - self._window_idle_us) / 1e6 / (now - self._window_began)
        self._share = HANDSHAKE_SHARE if busy_share >= LOOP_BUSY_SHARE_MIN else IDLE_HANDSHAKE_SHARE
        self._window_began, self._window_idle_us = now, idle_us

    def start_metering(self) -> None:
        """Charge the running time of the current task, until it calls ``stop_metering``."""
        if not self._tasks:
            trio.lowlevel.add_instrument(self)  # An instrument slows every task, so it is installed only while needed.
        self._tasks.add(trio.lowlevel.current_task())
        self._step_began = trio.current_time()

    def stop_metering(self) -> None:
        """Stop charging the current task. Idempotent."""
        task = trio.lowlevel.current_task()
        if task in self._tasks:
            self.charge_since(self._step_began)
            self._tasks.remove(task)
            if not self._tasks:
                trio.lowlevel.remove_instrument(self)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task in self._tasks:
            self._step_began = trio.current_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task in self._tasks:
            self.charge_since(self._step_began)


class HandshakePacer:
    """Runs up to ``batch_size`` steps per pass of the event loop, as long as ``share`` has time for them.

    The steps of hosts go first, then those of TLS handshakes in progress, and then new clients.

    The steps run in their own tasks after the batch, so no clock can end it. Instead, a batch has one step more than
    the last, or half as many if the last exceeded a time slice.
    """

    def __init__(self, batch_size: int = HANDSHAKES_PER_PASS, loop_idle_us: Callable[[], int] = never_idle) -> None:
        self.share = TimeShare(loop_idle_us)
        self.before_batch: Callable[[], None] = nothing
        """Called before each batch, so that steps which are no longer needed can be removed."""
        self._batch_size = batch_size
        self._last_steps = 0
        # Each queue maps its steps, oldest first, to the time at which they were added.
        self._hosts: OrderedDict[Step, float] = OrderedDict()
        self._in_progress: OrderedDict[Step, float] = OrderedDict()
        self._clients: OrderedDict[Step, float] = OrderedDict()
        self._idle = trio.lowlevel.ParkingLot()
        self._longest_wait_seconds = 0.0

    @property
    def waiting(self) -> int:
        """The number of handshakes that wait for their turn."""
        return len(self._hosts) + len(self._in_progress) + len(self._clients)

    @property
    def surplus_client(self) -> Step | None:
        """The oldest new client, if more of them wait than the next batch takes."""
        return next(iter(self._clients)) if len(self._clients) > self._batch_size else None

    def take_longest_wait_seconds(self) -> float:
        """Return the longest that a new client has waited since the previous call."""
        longest, self._longest_wait_seconds = max(self._longest_wait_seconds, self._oldest_wait_seconds()), 0.0
        return longest

    def add(self, step: Step, *, is_host: bool, is_in_progress: bool = False) -> None:
        queue = self._hosts if is_host else self._in_progress if is_in_progress else self._clients
        queue[step] = trio.current_time()
        self._idle.unpark()

    def remove(self, step: Step) -> None:
        """Remove ``step``, if it still waits."""
        for queue in (self._hosts, self._in_progress, self._clients):
            queue.pop(step, None)

    async def wait_for_slot(self, first_bytes: bytes) -> None:
        """Wait until the TLS handshake that began with ``first_bytes`` may take its next step."""
        granted = trio.Event()
        self.add(granted.set, is_host=is_tls_of_host(first_bytes), is_in_progress=True)
        try:
            await granted.wait()
        finally:
            self.remove(granted.set)

    async def run(self) -> NoReturn:
        while True:
            if self.waiting:
                await trio.lowlevel.checkpoint()
            else:
                await self._idle.park()
            await self.share.wait()
            began = trio.current_time()
            self._run_batch()
            self.share.charge_since(began)

    def _run_batch(self) -> None:
        waited_seconds = self._oldest_wait_seconds()
        self._longest_wait_seconds = max(self._longest_wait_seconds, waited_seconds)
        self.before_batch()
        was_slow = self.share.spent_seconds > TIME_SLICE_US / 1e6
        steps_max = max(1, self._last_steps // 2) if was_slow else min(self._last_steps + 1, self._batch_size)
        self.share.spent_seconds, self._last_steps = 0.0, 0
        while self._last_steps < steps_max and (queue := self._hosts or self._in_progress or self._clients):
            self._last_steps += 1
            step, _ = queue.popitem(last=queue is self._clients and waited_seconds > FIFO_SECONDS_MAX)
            step()

    def _oldest_wait_seconds(self) -> float:
        return trio.current_time() - next(iter(self._clients.values())) if self._clients else 0.0
