"""What every call goes through on its way in and on its way out, as far as nothing waits in it.

This module is compiled, which nothing that waits may be (docs/architecture.md, "The compiled core"). So an operation of
a program runs few frames of Python: the method of ``Router``, and what the event loop needs to park a task and to let
it go on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from shardraft.errors import InvalidArgument
from shardraft.platform.clock import now_ns
from shardraft.platform.processes import after_fork_in_child
from shardraft.requests import Consistency
from shardraft_router.core.call_slots import CallSlots
from shardraft_router.core.calls import Call, ReadCall, ReadGroup
from shardraft_router.core.core import RouterCore
from shardraft_router.core.exchange import Output
from shardraft_router.core.limits import Given
from shardraft_router.runtime.waiting import Waiting

_NANOSECONDS: Final = now_ns
"""Each call reads the clock, and compiled code finds a name of its own faster than another module's."""


def now_us() -> int:
    """Microseconds of a clock that also runs while the machine is suspended."""
    nanoseconds: int = _NANOSECONDS()
    return nanoseconds // 1000


class Process:
    """This process. A fork shares its parent's connections and must not use them."""

    __slots__ = ("calls", "forks")

    def __init__(self) -> None:
        self.calls = 0
        self.forks = 0
        """How often a forebear of this process was forked since it loaded this module."""

    def count_fork(self) -> None:
        self.forks += 1


_PROCESS: Final = Process()
after_fork_in_child(_PROCESS.count_fork)


def calls_started() -> int:
    """A number that grows whenever any router of this process starts a call."""
    return _PROCESS.calls


class Dispatcher:
    """Counts the calls that tasks wait for, and wakes these. ``begin`` and ``wait`` are what every call goes through.

    Above ``in_flight_max`` further calls wait for one of the ``call_slots``. ``flush`` asks for what was submitted to be
    sent soon; ``flush_scheduled`` says that it was asked and has not happened yet, and ``answers_first`` that tasks
    were woken whose next calls are to join it.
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
        self.answers_first = False
        self.closed = False
        self.fault: BaseException | None = None
        """What broke the router down."""
        self.check_leases: Callable[[], None] | None = None
        """Raises in the body of a lock that is lost; None until a lock is taken."""
        self.held: list[Call] = []
        """Answered, and woken after the next flush."""
        self._halves_min: int = core.limits.paced_operations_min
        self._timeout_us = self.check_timeout(timeout_seconds)
        self._forks = _PROCESS.forks
        self._flush = flush
        self._check_caller = waiting.check_caller
        self._wait = waiting.wait
        self._wake = waiting.wake
        self._abandon: Callable[[Call], None] = self.abandon

    # --- on the way in

    def begin(self, timeout_seconds: Given) -> int:
        """The deadline of a call that starts, 0 when it has to wait for a place first. Raises as ``deadline_us``."""
        deadline_us = self.deadline_us(timeout_seconds)
        return deadline_us if self.call_slots.free > 0 else 0

    def deadline_us(self, timeout_seconds: Given) -> int:
        """The deadline of a call that starts now; RuntimeError where the router cannot be used."""
        if self._forks != _PROCESS.forks:
            raise RuntimeError("this Router belongs to the parent process; open one of its own after a fork")
        self._check_caller()
        if self.closed:
            raise self.closed_error()
        if self.check_leases is not None:
            self.check_leases()
        _PROCESS.calls += 1
        timeout_us = self._timeout_us if timeout_seconds is None else self.check_timeout(timeout_seconds)
        return now_us() + timeout_us

    def check_timeout(self, timeout_seconds: Given) -> int:
        """A timeout in microseconds; InvalidArgument unless it is above 0 and at most ``timeout_ms_max``."""
        longest = self.core.limits.timeout_ms_max / 1000
        if not 0 < timeout_seconds <= longest:
            raise InvalidArgument(f"timeout_seconds must be above 0 and at most {longest:g}, not {timeout_seconds!r}")
        timeout_us: int = round(timeout_seconds * 1e6)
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
        """Send what was submitted, together with all that is submitted before the loop comes round."""
        self.flush_scheduled = True
        self._flush()

    # --- on the way out

    def abandon(self, call: Call) -> None:
        """The task that waited for ``call`` was cancelled before anything woke it."""
        self.core.cancel(call)
        self._leave(1)

    def wake_done(self, output: Output) -> None:
        """Wake who waits. When many reads were answered at once and none is under way, only a half of them.

        The other half follows when the next reads of the first have left. Woken all at once, tasks would be made to run
        while no host has anything to do, and hosts would answer while no task does (docs/architecture.md, "Waves").
        Linearizable reads of single keys come apart by themselves, since no host has all of them.
        """
        done = output.completed
        half = len(done) // 2
        if half > 0 and self._are_many_reads(half, done[0], output):
            self.held += done[half:]
            del done[half:]
            self.answers_first = True
            self.flush_soon()
        self.wake(done)

    def _are_many_reads(self, count: int, first: Call, output: Output) -> bool:
        """Whether so many calls, all of them like the first, would have the hosts wait for their tasks."""
        if isinstance(first, ReadGroup):
            return output.reads_in_flight == 0 and count * len(first.keys) >= self._halves_min
        is_stale = isinstance(first, ReadCall) and first.consistency is not Consistency.LINEARIZABLE
        return is_stale and output.stale_reads_in_flight == 0 and count >= self._halves_min

    def wake_held(self) -> None:
        if self.held:
            held, self.held = self.held, []
            self.wake(held)

    def wake(self, done: list[Call]) -> None:
        """Wake who waits. A call that is awaited in its turn, such as a page read ahead, has no waiter yet."""
        woken = 0
        for call in done:
            if call.waiter is not None:
                self._wake(call)
                woken += 1
        self._leave(woken)

    # --- places

    @property
    def in_flight(self) -> int:
        """How many calls are under way."""
        return self.call_slots.size - self.call_slots.free

    def _leave(self, calls: int) -> None:
        self.call_slots.free += calls
        if self.call_slots.line:
            self.grant_slots()

    def grant_slots(self) -> None:
        """Let the first in line go on, as far as there is room."""
        for turn in self.call_slots.grant():
            self._wake(turn)

    def end_turns(self) -> None:
        """Let all go on: the router is closed."""
        for turn in self.call_slots.line:
            self._wake(turn)
