"""How a task or a thread waits for a call, and how it is woken: one contract for trio, asyncio and threads.

anyio offers nothing as cheap as what trio and asyncio each have: parking a task and rescheduling it
directly, with no event, task, or timeout scope per operation.

- ``wait(call, abandon)`` returns once ``wake(call)`` was called after it began to wait.
- When the waiting task is cancelled first, ``abandon(call)`` is called at once or before the task runs again,
  ``call.waiter`` is None from then on, and the cancellation goes on in the task. So each wait is either woken or
  abandoned, never both.
- ``wake`` of a call that nobody waits for does nothing; it may be called from any task of the same loop.
- ``check_caller`` raises RuntimeError from another thread or another event loop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol


class Awaited(Protocol):
    """What can be waited for: the ``waiter`` belongs to this module."""

    waiter: Any


Child = Callable[..., Coroutine[Any, Any, None]]
"""The function of a task that a spawned one starts."""


class Waiting(Protocol):
    """One event loop, or all threads that share a blocking router."""

    def check_caller(self) -> None:
        """Raise RuntimeError unless the caller runs in this loop."""
        ...

    def wait(self, call: Awaited, abandon: Callable[[Any], object]) -> Awaitable[None]:
        """Wait until ``wake(call)``."""
        ...

    def wake(self, call: Awaited) -> None:
        """Let the task that waits for ``call`` go on, if one does."""
        ...


class Signal:
    """A thing to wait for that may have happened before; for one waiting task."""

    def __init__(self, waiting: Waiting) -> None:
        self.waiter: Any = None
        self._waiting = waiting
        self._raised = False

    @property
    def is_set(self) -> bool:
        return self._raised

    def set(self) -> None:
        if not self._raised:
            self._raised = True
            self._waiting.wake(self)

    async def wait(self) -> None:
        """Wait until it is set, and take that back."""
        if not self._raised:
            await self._waiting.wait(self, nobody_waits)
        self._raised = False


def nobody_waits(_: object) -> None:
    """What was waited for stays as it is when the wait is cancelled."""


def elsewhere(what: str) -> RuntimeError:
    return RuntimeError(f"this Router was opened in another {what}; open one in each {what} that needs one")
