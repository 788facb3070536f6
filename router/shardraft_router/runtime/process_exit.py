"""Ends the sessions of the routers that are still open when their process exits (docs/python/blocking.md).

A shard keeps an abandoned session for minutes, so many short processes would otherwise fill its session table.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol, TypeVar

Owner = TypeVar("Owner")

_LAST_PRIORITY: Final = -1000
"""``multiprocessing`` runs finalizers in descending order of priority. Those of the program may still use a router."""


class ExitingDriver(Protocol):
    """The part of ``Driver`` that this module uses."""

    pid: int

    def prepare_exit(self) -> None: ...


class _ExitHooks:
    """Calls ``prepare_exit`` at each normal end of a process, after the program's own code."""

    def __init__(self) -> None:
        self.drivers: weakref.WeakValueDictionary[int, ExitingDriver] = weakref.WeakValueDictionary()
        self._pid = 0
        """The process in which the hooks are installed. ``multiprocessing`` removes them in its children."""

    def install(self) -> None:
        if self._pid == os.getpid():
            return
        self._pid = os.getpid()
        atexit.register(_AfterExitHandlers())
        # A process that has not imported ``multiprocessing`` is not its child, and should not pay for the import.
        util: Any = sys.modules.get("multiprocessing.util")
        if util is None:
            return
        if util.process.parent_process() is None:
            # A child may use a router while it imports its main module. It clears its finalizers after that.
            util.register_after_fork(self, _ExitHooks._reinstall)
        elif util.is_exiting():
            _prepare_exit_after_threads()
        else:
            util.Finalize(None, _prepare_exit_after_threads, exitpriority=_LAST_PRIORITY)

    def _reinstall(self) -> None:
        if self._pid == os.getpid():
            self._pid = 0
            self.install()


class _AfterExitHandlers:
    """An ``atexit`` handler that also acts after all other handlers, some of which may use a router again.

    Python releases its references to the handlers once it has called them all, which finalizes this object.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()

    def __call__(self) -> None:
        prepare_exit()

    def __del__(self) -> None:
        if self._pid == os.getpid() and not sys.is_finalizing():
            prepare_exit()


_HOOKS: Final = _ExitHooks()


def track(driver: ExitingDriver) -> None:
    """Make ``prepare_exit`` cover ``driver``, and run when this process exits."""
    _HOOKS.drivers[id(driver)] = driver
    _HOOKS.install()


def unless_finalizing(method: Callable[[Owner], None]) -> Callable[[Owner], None]:
    """Decorate a ``__del__`` that must do nothing once the interpreter shuts down, and may have cleared its modules."""
    is_finalizing = sys.is_finalizing

    def finalize(self: Owner) -> None:
        if not is_finalizing():
            method(self)

    return finalize


def prepare_exit() -> None:
    """End the sessions of all routers of this process, and save the cache files of their in-memory replicas.

    Call it before ``os._exit``, which skips the hooks that otherwise do this. It covers blocking and async routers, and
    waits at most half a second for each. The routers stay usable: a later write opens a new session.

    A session is ended even if one of its writes was cancelled, has timed out or is still unanswered. Such a write may
    or may not be applied, but never twice. A session that cannot be ended, as in a failover, expires later. If the
    router must contact a new leader, a DNS lookup adds to the wait.
    """
    for reference in _HOOKS.drivers.valuerefs():  # This list is a copy, so other threads may open routers meanwhile.
        driver = reference()
        if driver is not None and driver.pid == os.getpid():
            driver.prepare_exit()


def _prepare_exit_after_threads() -> None:
    """Call ``prepare_exit`` in a child of ``multiprocessing``, which joins its threads only after its finalizers."""
    if _other_threads() or threading.current_thread() is not threading.main_thread():
        with suppress(RuntimeError):  # Python may refuse new threads during its shutdown.
            threading.Thread(target=_join_threads_and_prepare_exit, name=_JOINER, daemon=False).start()
    prepare_exit()


_JOINER: Final = "shardraft-exit"
"""The name of the thread that waits for the program's threads."""


def _join_threads_and_prepare_exit() -> None:
    while threads := _other_threads():
        threads[0].join()
    prepare_exit()


def _other_threads() -> list[threading.Thread]:
    """Return the program's running threads for which the process waits before it exits, except the main thread."""
    threads = [each for each in threading.enumerate() if each is not threading.main_thread() and each.name != _JOINER]
    return [each for each in threads if not each.daemon and each.is_alive()]
