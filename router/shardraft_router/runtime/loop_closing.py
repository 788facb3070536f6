"""Ends a router's tasks in an asyncio event loop that may never run again.

``loop.close()`` abandons pending tasks, so their sessions and sockets would stay open. asyncio has no hook for that, so
the loop's ``close`` method is replaced while a router runs in it. Running the loop there would also run the program's
callbacks, which ``close`` promises to discard. So only the router's own callbacks are run.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

TASK_OWNER: Final[ContextVar[object]] = ContextVar("shardraft task owner")
"""Identifies the router whose task is running. The callbacks that such a task schedules inherit the value."""
_PASSES_MAX: Final = 100
"""Cancelled tasks end within a dozen passes, unless one waits for a worker thread."""


def call_before_close(task: asyncio.Task[None], callback: Callable[[], object]) -> None:
    """Call ``callback`` if the task's loop is about to be closed before ``task`` has ended."""
    loop = task.get_loop()
    close = loop.close if isinstance(loop.close, _Close) else _Close(loop)
    close.add(task, callback)
    with suppress(AttributeError):  # The loop's class has no instance attributes.
        loop.close = close  # type: ignore[method-assign]


class _Close:
    """The replacement for one loop's ``close`` method."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.close
        self._was_replaced = "close" in getattr(loop, "__dict__", ())
        self._callbacks: dict[asyncio.Task[None], Callable[[], object]] = {}

    def add(self, task: asyncio.Task[None], callback: Callable[[], object]) -> None:
        self._callbacks[task] = callback
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        del self._callbacks[task]
        if not self._callbacks and self._loop.close is self and not self._was_replaced:
            del self._loop.close  # This object and the loop form a reference cycle.

    def __call__(self) -> None:
        try:
            if self._loop.is_running() or self._loop.is_closed():
                pass
            elif asyncio._get_running_loop() is None:
                self._run_callbacks()
            else:  # A thread can run the tasks of only one loop at a time.
                thread = threading.Thread(target=self._run_callbacks, name="shardraft")
                thread.start()
                thread.join()
        finally:
            self._original()

    def _run_callbacks(self) -> None:
        for callback in list(self._callbacks.values()):
            callback()


def run_callbacks_of(owner: object, loop: asyncio.AbstractEventLoop) -> None:
    """Run the ready callbacks of the tasks of ``owner``, and those that they schedule, without waiting for anything.

    The caller must not be in a task. Does nothing unless ``loop`` is one of the standard library.
    """
    ready: Any = getattr(loop, "_ready", None)
    if not isinstance(ready, deque):
        return
    running = asyncio._get_running_loop()
    asyncio._set_running_loop(loop)
    try:
        for _ in range(_PASSES_MAX):
            handles = [each for each in ready.copy() if not each.cancelled() and each._context.get(TASK_OWNER) is owner]
            for handle in handles:
                if not handle.cancelled():
                    handle._run()
                    handle.cancel()  # It cannot be removed, because a running loop has counted it.
            if not handles:
                break
    finally:
        asyncio._set_running_loop(running)
