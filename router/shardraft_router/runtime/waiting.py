"""How a task or a thread waits for a call, and how it is woken: one contract for trio, asyncio and threads.

Trio and asyncio can each suspend and reschedule a task directly, without an event, task or timeout scope per operation.
anyio offers nothing as cheap, so each has its own implementation.

- ``wait(call, abandon)`` returns once ``wake(call)`` is called after the wait began.
- If the waiting task is cancelled first, ``abandon(call)`` is called before the task continues, ``call.waiter`` is None
  from then on, and the cancellation propagates in the task. So each wait is either woken or abandoned, never both.
- ``wake`` does nothing if the call has no waiter. Any task of the same event loop may call it.
- ``check_caller`` raises RuntimeError in another thread or another event loop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol


class Awaited(Protocol):
    """An object that a caller can wait for. Only the ``Waiting`` implementation sets its ``waiter``."""

    waiter: Any


Child = Callable[..., Coroutine[Any, Any, None]]
"""The async function of one of the driver's background tasks."""


class Waiting(Protocol):
    """Suspends and wakes the tasks of one event loop, or the threads that share a blocking router."""

    def check_caller(self) -> None:
        """Raise RuntimeError unless the caller runs in this loop."""
        ...

    def wait(self, call: Awaited, abandon: Callable[[Any], object]) -> Awaitable[None]:
        """Wait until ``wake(call)``."""
        ...

    def wake(self, call: Awaited) -> None:
        """Wake the task that waits for ``call``, if there is one."""
        ...


class Signal:
    """An auto-reset event for a single waiting task. A ``set`` before the ``wait`` is not lost."""

    def __init__(self, waiting: Waiting) -> None:
        self.waiter: Any = None
        self._waiting = waiting
        self._is_set = False

    @property
    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        if not self._is_set:
            self._is_set = True
            self._waiting.wake(self)

    async def wait(self) -> None:
        """Wait until the signal is set, and then clear it."""
        if not self._is_set:
            await self._waiting.wait(self, ignore_abandon)
        self._is_set = False


def ignore_abandon(_: object) -> None:
    """An ``abandon`` callback for waits that need no cleanup when they are cancelled."""


def wrong_caller_error(what: str) -> RuntimeError:
    return RuntimeError(f"this Router was opened in another {what}; open one in each {what} that needs one")
