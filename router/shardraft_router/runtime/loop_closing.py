"""Ends the routers' tasks when a program closes an asyncio event loop without ``asyncio.run``.

``loop.close()`` abandons pending tasks, so their sessions and sockets would stay open. Only the loop can end its tasks,
and asyncio has no hook for its end. So while a router runs in a loop, that loop's ``close`` method is replaced.
"""

from __future__ import annotations

import asyncio
import os
import threading
from contextlib import suppress
from typing import Final

_ROUNDS_MAX: Final = 3
"""How often the routers' tasks are cancelled. The cleanup of a cancelled task may connect a global router again."""


def cancel_before_close(task: asyncio.Task[None]) -> None:
    """Make the ``close`` method of the task's loop cancel ``task``, and run the loop until it has ended."""
    loop = task.get_loop()
    close = loop.close if isinstance(loop.close, _Close) else _Close(loop)
    close.add(task)
    with suppress(AttributeError):  # The loop's class has no instance attributes.
        loop.close = close  # type: ignore[method-assign]


class _Close:
    """The replacement for one loop's ``close`` method."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.close
        self._was_replaced = "close" in getattr(loop, "__dict__", ())
        self._tasks: set[asyncio.Task[None]] = set()
        self._pid = os.getpid()
        self._is_closing = False

    def add(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if self._is_closing:
            self._loop.stop()
        elif not self._tasks and self._loop.close is self and not self._was_replaced:
            del self._loop.close  # This object and the loop form a reference cycle.

    def __call__(self) -> None:
        loop = self._loop
        try:
            # A forked child shares the sockets with its parent, so it must send nothing.
            if self._tasks and self._pid == os.getpid() and not loop.is_running() and not loop.is_closed():
                self._end_tasks_in_any_thread()
        finally:
            self._original()

    def _end_tasks_in_any_thread(self) -> None:
        if _is_any_loop_running():  # A thread can run only one loop at a time.
            thread = threading.Thread(target=self._end_tasks, name="shardraft")
            thread.start()
            thread.join()
        else:
            self._end_tasks()

    def _end_tasks(self) -> None:
        self._is_closing = True
        # The program expects its own tasks to stop here. They would continue once the loop runs, unless cancelled.
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
        for _ in range(_ROUNDS_MAX):
            tasks = list(self._tasks)
            for task in tasks:
                if not task.cancelling():
                    task.cancel()
            while not self._tasks.isdisjoint(tasks):
                self._loop.run_forever()


def _is_any_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
