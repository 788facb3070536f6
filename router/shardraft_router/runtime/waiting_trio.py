"""``Waiting`` and ``EventLoop`` for trio, which suspend and reschedule tasks through ``trio.lowlevel``."""

from __future__ import annotations

import signal
import types
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any, Final

import trio
from anyio.abc import ByteStream, TaskGroup
from outcome import Outcome
from trio.lowlevel import (
    Abort,
    current_task,
    enable_ki_protection,
    reschedule,
    spawn_system_task,
    wait_readable,
    wait_task_rescheduled,
    wait_writable,
)

from shardraft_router.runtime.block_ownership import block_stays_in_task
from shardraft_router.runtime.driver import LeaseScope
from shardraft_router.runtime.event_loops import Channel, SocketChannel
from shardraft_router.runtime.lease_scopes import TrioLeaseScope
from shardraft_router.runtime.wait_slots import WaitSlots
from shardraft_router.runtime.waiting import Child, Signal

_REUSABLE_TRAPS: Final = ("0.32.", "0.33.", "0.34.", "0.35.")
"""Reusing traps relies on the internals of these trio versions. Other versions use the slower, documented calls."""


class _Woken(Outcome[None]):
    """A reusable outcome for a woken task.

    An ``outcome.Value`` is single-use, and costs a third of a wake to create.
    """

    def unwrap(self) -> None:
        return None

    def send(self, gen: Generator[Any, None, Any]) -> Any:
        return gen.send(None)

    async def asend(self, agen: AsyncGenerator[Any, None]) -> Any:
        return await agen.asend(None)


_WOKEN: Final = _Woken()


@types.coroutine
def _yielding(trap: Any) -> Generator[Any, Any, None]:
    """Suspend the running task. A cancelled task resumes with another outcome than ``_WOKEN``, which raises."""
    outcome = yield trap
    if outcome is not _WOKEN:
        outcome.unwrap()


def _trap_of(abort: Callable[[Any], Abort]) -> Any:
    """Return the trap that ``wait_task_rescheduled`` yields. Trio only reads ``abort`` from it, so it can be reused."""
    waiting = wait_task_rescheduled(abort)
    trap = waiting.send(None)
    waiting.close()
    return trap


def _new_slots() -> WaitSlots:
    is_tested = trio.__version__.startswith(_REUSABLE_TRAPS)
    return WaitSlots(
        current_task=current_task,
        reschedule=reschedule if is_tested else lambda task, _: reschedule(task),
        yielding=_yielding if is_tested else wait_task_rescheduled,
        trap_of=_trap_of if is_tested else lambda abort: abort,
        woken=_WOKEN,
        aborted=Abort.SUCCEEDED,
    )


class TrioWaiting:
    """The ``Waiting`` contract on ``trio.lowlevel``.

    A thread runs one trio loop at a time, and a router does not outlive the loop in which it was opened. So
    ``check_caller`` only has to compare threads.
    """

    def __init__(self) -> None:
        slots = _new_slots()
        self.check_caller = slots.check_caller
        self.wait = slots.wait
        self.wake = slots.wake
        self.awaited = slots.awaited
        self._token = trio.lowlevel.current_trio_token()
        self._scope = trio.CancelScope()

    async def wait_at_most(self, signal: Signal, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await signal.wait()

    def checkpoint(self) -> Awaitable[None]:
        return trio.lowlevel.checkpoint()

    def lease_scope(self) -> LeaseScope:
        return TrioLeaseScope() if block_stays_in_task() else LeaseScope()

    def call_soon(self, callback: Callable[[], object]) -> None:
        self._token.run_sync_soon(callback)

    def spawn(self, main: Callable[[], Awaitable[None]], before_close: Callable[[], object]) -> None:
        async def run() -> None:
            try:
                with self._scope:
                    await main()
            except* KeyboardInterrupt:
                self.interrupt()  # An exception that escapes a system task would crash the whole trio run.

        # A nursery around the caller's body would wrap its errors in groups; a system task does not.
        spawn_system_task(run, name="shardraft_router")

    def start_soon(self, tasks: TaskGroup, child: Child) -> None:
        tasks.start_soon(child)

    def cancel(self) -> None:
        self._scope.cancel()

    def is_stopped_here(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True  # Trio always ends its system tasks.

    def guarded(self, child: Child) -> Child:
        # Trio protects system tasks from Ctrl-C automatically, but not the tasks that they start.
        @enable_ki_protection
        async def run(*arguments: Any) -> None:
            await child(*arguments)

        return run

    def interrupt(self) -> None:
        # Send SIGINT again. The calling task is protected from Ctrl-C, so trio raises it in the main task.
        signal.raise_signal(signal.SIGINT)

    def channel(self, stream: ByteStream) -> Channel:
        return SocketChannel(stream, wait_readable, wait_writable)
