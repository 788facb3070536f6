"""Closes what a ``with`` statement or an ``ExitStack`` has entered, even if an exception prevents its ``__exit__``.

Python may run a signal handler after ``__enter__`` has succeeded, or before the first line of ``__exit__``. No ``try``
can catch the handler's exception there, so two finalizers schedule the cleanup instead:

- A ``with`` statement holds the only reference to its bound ``__exit__``, and drops it however the statement ends.
- An ``ExitStack`` may be dropped on purpose after ``pop_all``, while the program keeps what it has entered. So only the
  finalizer of the resource itself applies to it.
"""

from __future__ import annotations

import dis
import sys
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeAlias

from shardraft_router.blocking.driver import BlockingDriver
from shardraft_router.blocking.wrappers import enter_or_undo
from shardraft_router.runtime.process_exit import unless_finalizing

Entry: TypeAlias = tuple[BlockingDriver, Callable[[], Coroutine[Any, Any, object]]]
"""A driver, and the async function that opens a resource on it."""

_WITH_OPCODES: Final = {dis.opmap[name] for name in ("BEFORE_WITH", "LOAD_SPECIAL") if name in dis.opmap}
"""The instructions by which a ``with`` statement looks up ``__exit__``, before and since Python 3.14."""


class _StatementExit(partial[None]):
    """The ``__exit__`` of one ``with`` statement.

    Calling a ``partial`` creates no frame, so the traceback of an exception does not keep it alive.
    """

    thread: int | None = None
    fallback: object = None
    """Has the driver clean up if a further exception interrupts the finalizer."""

    @unless_finalizing
    def __del__(self) -> None:
        self.args[0]._end_statement(self.thread)
        self.fallback = None


class _ExitMethod:
    """The descriptor of ``__exit__``. ``find`` returns the resource of an instance."""

    def __init__(self, find: Callable[[Any], Resource]) -> None:
        def __exit__(instance: Any, kind: Any, error: Any, trace: Any, /) -> None:
            find(instance)._leave(kind, error, trace)

        self._find, self._function = find, __exit__

    def __get__(self, instance: object, owner: object = None) -> Callable[..., None]:
        if instance is None:
            return self._function
        resource, caller, thread = self._find(instance), sys._getframe().f_back, threading.get_ident()
        is_statement = caller is not None and caller.f_code.co_code[caller.f_lasti] in _WITH_OPCODES
        # A statement that tries to enter the resource a second time must not close it.
        if not is_statement or resource._entered_by == thread:
            return resource._leave
        bound = _StatementExit(Resource._leave, resource)
        bound.thread = thread
        bound.fallback = resource._entry()[0].call_when_freed(bound, partial(resource._end_statement, thread))
        return bound


class Resource:
    """The base class of a blocking lease, registration, watch, replica or machine."""

    _entered_by: int | None = None
    """The thread whose ``__enter__`` has succeeded, until the resource is left. ``acquire`` and ``open`` omit this."""

    def _entry(self) -> Entry:
        raise NotImplementedError

    def _exit(self, kind: Any, error: Any, trace: Any) -> None:
        """Close the resource at the end of its block, and wait for that."""
        raise NotImplementedError

    def _close_soon(self) -> None:
        """Schedule the cleanup that remains. It must be safe in a finalizer, and in a closed or inherited router."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        driver, enter = self._entry()

        async def enter_and_record() -> None:  # The driver defers signals, so no exception separates these two lines.
            await enter()
            self._entered_by = threading.get_ident()

        enter_or_undo(driver, enter_and_record, lambda: self._leave(None, None, None))
        return self

    if TYPE_CHECKING:

        def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...

    else:
        __exit__ = _ExitMethod(lambda resource: resource)

    def _leave(self, kind: Any, error: Any, trace: Any) -> None:
        try:
            self._exit(kind, error, trace)
        except BaseException:
            self._abandon()
            raise
        self._entered_by = None

    def _end_statement(self, thread: int | None) -> None:
        # The statement's ``__enter__`` may have failed, while another thread is inside the block.
        if self._entered_by is not None and self._entered_by == thread:
            self._abandon()

    def _abandon(self) -> None:
        self._close_soon()
        self._entered_by = None

    @unless_finalizing
    def __del__(self) -> None:
        if self._entered_by is not None:
            self._abandon()


class ResourceView:
    """The base class of a bucket's watch or replica, whose ``with`` block is that of ``_raw``."""

    _raw: Resource

    def __enter__(self) -> Self:
        self._raw.__enter__()
        return self

    if TYPE_CHECKING:

        def __exit__(self, kind: Any, error: Any, trace: Any, /) -> None: ...

    else:
        __exit__ = _ExitMethod(lambda view: view._raw)
