"""The steps at the start and end of every call that do not themselves wait.

This module is compiled, so it must have no async functions (docs/internals/compiled.md). A call
therefore runs only a few interpreted frames: the ``Router`` method, and the event loop's code that suspends and resumes
the task.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.kv.commands import DELETE, KEEP
from shardraft.platform import clock
from shardraft.platform.processes import after_fork_in_child
from shardraft.requests import Consistency
from shardraft_router.core.arguments import Given, seconds_of
from shardraft_router.core.call_slots import CallSlots
from shardraft_router.core.calls import Call, ReadCall, ReadGroup
from shardraft_router.core.core import RouterCore
from shardraft_router.core.exchange import Output
from shardraft_router.core.locks.renewals import KeyRenewal
from shardraft_router.runtime.waiting import Waiting

_NOW_US: Final = clock.now_us
"""A local alias: every call reads the clock, and compiled code looks up its own names faster than imported names."""
_WALL_CLOCK: Final = time.time
CLOCK_JUMP_SECONDS: Final = 1.0
"""If the wall clock moves this far relative to ``now_us``, the process may have been paused."""


def now_us() -> int:
    """Return the time in microseconds, from a clock that keeps running while the machine is suspended."""
    return _NOW_US()


class Process:
    """Process-wide counters of calls and forks."""

    __slots__ = ("calls", "forks")

    def __init__(self) -> None:
        self.calls = 0
        self.forks = 0
        """The number of forks between the process that imported this module and this process.

        A child inherits its parent's connections and must not use them, so each call checks that this is unchanged.
        """

    def count_fork(self) -> None:
        self.forks += 1


_PROCESS: Final = Process()
after_fork_in_child(_PROCESS.count_fork)


def calls_started() -> int:
    """Return the number of calls that all routers of this process have started."""
    return _PROCESS.calls


def count_call() -> None:
    """Count a call that starts without ``Dispatcher.deadline_us``."""
    _PROCESS.calls += 1


class Dispatcher:
    """Limits the calls in flight, suspends their callers, and wakes the callers when the calls complete.

    Every call goes through ``begin`` and ``wait``. While ``in_flight_max`` calls are in flight, further calls wait for
    one of the ``call_slots``. The ``flush`` callback makes the driver send the submitted calls soon.
    """

    def __init__(
        self,
        core: RouterCore,
        waiting: Waiting,
        *,
        timeout_seconds: float,
        in_flight_max: int,
        flush: Callable[[], object],
    ) -> None:
        self.core = core
        self.call_slots = CallSlots(in_flight_max)
        self.flush_scheduled = False
        """Whether a flush has been requested and has not run yet."""
        self.yield_before_flush = False
        """Whether callers were just woken, and should run before the flush so that their next calls join it."""
        self.closed = False
        self.fault: BaseException | None = None
        """The unexpected exception that stopped the router, if any."""
        self.check_leases: Callable[[], None] | None = None
        """Raises ``LeaseLost`` if the caller is in the body of a lost lock. None until a lock's body is entered."""
        self.registered: dict[bytes, KeyRenewal] = {}
        """The latest registration of each key, until it has finished."""
        self.held: list[Call] = []
        """Completed calls whose callers are woken only after the next flush; see ``wake_done``."""
        self.wall_clock: Callable[[], float] = _WALL_CLOCK
        self._wall_offset_seconds = self.wall_clock() - now_us() / 1e6
        self._halves_min: int = core.limits.paced_operations_min
        self._timeout_us = self.check_timeout(timeout_seconds)
        self._forks = _PROCESS.forks
        self._flush = flush
        self._check_caller = waiting.check_caller
        self._wait = waiting.wait
        self._wake = waiting.wake
        self._abandon: Callable[[Call], None] = self.abandon

    # --- pauses

    def has_clock_jumped(self, now: int) -> bool:
        """Returns whether only the wall clock shows a pause, as in a virtual machine that was saved and restored."""
        return abs(self.wall_clock() - now / 1e6 - self._wall_offset_seconds) >= CLOCK_JUMP_SECONDS

    def check_clocks(self, now: int) -> None:
        """Make the core confirm its connections if the wall clock has jumped."""
        if self.has_clock_jumped(now):
            self._wall_offset_seconds = self.wall_clock() - now_us() / 1e6
            self.core.suspect_connections(now)

    # --- starting a call

    def begin(self, timeout_seconds: Given) -> int:
        """Return the deadline of a new call, or 0 if it must first wait for a call slot. Raises as ``deadline_us``."""
        deadline_us = self.deadline_us(timeout_seconds)
        return deadline_us if self.call_slots.free > 0 else 0

    def begin_without_puts(self, timeout_seconds: Given) -> int:
        """Like ``begin``, for a delete or a renewal. It waits for no slot while refused puts may hold them all."""
        deadline_us = self.deadline_us(timeout_seconds)
        return deadline_us if self.call_slots.free > 0 or self.core.lacks_space(now_us()) else 0

    def refuse_registered(self, key: bytes) -> None:
        """Refuse a put of a key that this router keeps registered, which would then outlive the program."""
        renewal = self.registered.get(key) if self.registered else None
        if renewal is not None and not renewal.is_stopped:
            raise RuntimeError(
                f"this router keeps the key {key!r} registered, and would stop renewing it after this write. To change "
                "its value, call update() of the registration. To make it an ordinary key, close the registration first"
            )

    def begin_batch(self, operations: Sequence[tuple[int, Given, Given, Given]], timeout_seconds: Given) -> int:
        if self.registered:
            for operation in operations:
                if operation[0] not in (DELETE, KEEP):
                    self.refuse_registered(operation[1])
        if self.call_slots.free <= 0 and all(operation[0] in (DELETE, KEEP) for operation in operations):
            return self.begin_without_puts(timeout_seconds)
        return self.begin(timeout_seconds)

    def deadline_us(self, timeout_seconds: Given) -> int:
        """Return the deadline of a call that starts now.

        Raises ``RuntimeError`` if the router is closed, or belongs to another process, thread or event loop. Raises
        ``LeaseLost`` in the body of a lost lock.
        """
        if self._forks != _PROCESS.forks:
            raise RuntimeError("this Router belongs to the parent process; open one of its own after a fork")
        self._check_caller()
        if self.closed:
            raise self.closed_error()
        if self.check_leases is not None:
            self.check_leases()
        _PROCESS.calls += 1
        return now_us() + self.timeout_us(timeout_seconds)

    def timeout_us(self, timeout_seconds: Given) -> int:
        """Return a call's timeout, which is the router's if ``timeout_seconds`` is None."""
        return self._timeout_us if timeout_seconds is None else self.check_timeout(timeout_seconds)

    def check_timeout(self, timeout_seconds: Given) -> int:
        """Convert a timeout to microseconds. Raises ``InvalidArgument`` unless it is in (0, ``timeout_ms_max``]."""
        longest = self.core.limits.timeout_ms_max / 1000
        seconds = seconds_of(timeout_seconds, "timeout_seconds")
        if not 0 < seconds <= longest:
            raise InvalidArgument(f"timeout_seconds must be above 0 and at most {longest:g}, not {seconds:.15g}")
        timeout_us: int = round(seconds * 1e6)
        return max(1, timeout_us)

    def closed_error(self) -> RuntimeError:
        error = RuntimeError("the Router is closed" if self.fault is None else "the Router failed")
        error.__cause__ = self.fault
        return error

    def wait(self, call: Call) -> Awaitable[None]:
        """Wait until ``call``, just submitted to the core, is done."""
        self.call_slots.free -= 1
        if not self.flush_scheduled:
            self.flush_soon()
        return self._wait(call, self._abandon)

    def flush_soon(self) -> None:
        """Schedule a flush, which sends all calls that have been submitted by the time it runs."""
        self.flush_scheduled = True
        self._flush()

    # --- completing a call

    def abandon(self, call: Call) -> None:
        """Cancel ``call`` and free its slot, because its caller was cancelled before being woken."""
        self.core.cancel(call)
        self._leave(1)

    def wake_done(self, output: Output) -> None:
        """Wake the callers of the completed calls.

        If many reads completed at once and none is in flight, only half of their callers are woken now, and the rest
        after the next flush. The hosts then serve the first half's next reads while the second half runs. Otherwise the
        hosts and the callers would be idle in alternation. Linearizable reads of single keys need no such staggering,
        because they are spread over several leaders.
        """
        done = output.completed
        half = len(done) // 2
        if half > 0 and self._are_many_reads(half, done[0], output):
            self.held += done[half:]
            del done[half:]
            self.yield_before_flush = True
            self.flush_soon()
        self.wake(done)

    def _are_many_reads(self, count: int, first: Call, output: Output) -> bool:
        """Returns whether ``count`` completed calls like ``first`` justify waking their callers in two halves.

        They do if they are enough multi-key or non-linearizable reads, and no read of that kind is still in flight.
        """
        if isinstance(first, ReadGroup):
            return output.reads_in_flight == 0 and count * len(first.keys) >= self._halves_min
        is_stale = isinstance(first, ReadCall) and first.consistency is not Consistency.LINEARIZABLE
        return is_stale and output.stale_reads_in_flight == 0 and count >= self._halves_min

    def wake_held(self) -> None:
        if self.held:
            held, self.held = self.held, []
            self.wake(held)

    def wake(self, done: list[Call]) -> None:
        """Wake the callers of ``done`` and free their slots.

        A call that is not awaited yet, such as the prefetch of a page, has no waiter and no slot.
        """
        woken = 0
        for call in done:
            if call.waiter is not None:
                self._wake(call)
                woken += 1
        self._leave(woken)

    # --- call slots

    @property
    def in_flight(self) -> int:
        """The number of calls in flight."""
        return self.call_slots.size - self.call_slots.free

    def _leave(self, calls: int) -> None:
        self.call_slots.free += calls
        if self.call_slots.queue:
            self.grant_slots()

    def grant_slots(self) -> None:
        """Give the free call slots to the waiters at the front of the queue, and wake those waiters."""
        for waiter in self.call_slots.grant():
            self._wake(waiter)

    def wake_slot_waiters(self) -> None:
        """Wake every caller that waits for a call slot, because the router is closed."""
        for waiter in self.call_slots.queue:
            self._wake(waiter)
