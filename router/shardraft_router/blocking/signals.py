"""Defers signal handlers while the main thread is inside a router.

Python runs a handler in the main thread between any two instructions. A handler that raises there (Ctrl-C, a soft time
limit) would leave the core inconsistent for all threads, and a handler that uses the router would deadlock. Blocking
the signals does not help, because another thread then receives them. So while the main thread is inside a router, each
handler is replaced by a stand-in that records the signal and interrupts the wait. The real handlers run as soon as the
thread has left the router.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from itertools import compress
from traceback import walk_tb
from types import FrameType
from typing import Any, Final

from shardraft.platform.processes import after_fork_in_child
from shardraft.platform.signals import STANDARD_SIGNALS, get_handler, replace_handler, set_handler


class HeldSignals:
    """Defers the signal handlers of this process from ``hold`` until ``release``.

    ``hold`` has an effect only in the main thread.
    """

    def __init__(self) -> None:
        self.pending: dict[int, FrameType | None] = {}
        self.wake: Callable[[], None] | None = None
        """Interrupts the main thread's current wait; None while it is not waiting."""
        self._holder = 0
        self._handlers: dict[int, Any] = {}
        self._is_standard: dict[int, bool] = {}
        self._stand_in = self._record_signal

    @property
    def held_by_caller(self) -> bool:
        return self._holder == threading.get_ident()

    def hold(self) -> None:
        """Defer signals until ``release``, by replacing each Python signal handler with one that only records its
        signal.

        Does nothing outside the main thread.
        """
        if threading.get_ident() != threading.main_thread().ident:
            return
        self._holder = threading.get_ident()
        # Few signals have a Python handler. Finding them without a Python loop is faster.
        for number in compress(STANDARD_SIGNALS, map(callable, map(get_handler, STANDARD_SIGNALS))):
            handler = get_handler(number)
            if callable(handler) and handler is not self._stand_in:
                self._handlers[number] = handler
                try:
                    self._is_standard[number] = replace_handler(number, self._stand_in)
                except ValueError:  # A subinterpreter, as under mod_wsgi: no handler runs in it.
                    self._handlers.clear()
                    return

    def release(self) -> None:
        """Restore the handlers, and run those whose signal arrived meanwhile. Their exceptions propagate."""
        if self.held_by_caller:
            try:
                self._restore()
            finally:
                if self.pending:
                    self._deliver()

    def handler_codes(self) -> list[object]:
        """Return the code objects of the program's handlers, whether or not they are deferred."""
        handlers = [get_handler(number) for number in STANDARD_SIGNALS]
        if self._stand_in in handlers:
            handlers += self._handlers.values()
        return [_code_of(handler) for handler in handlers if callable(handler)]

    def after_fork(self) -> None:
        self.pending.clear()
        self.wake = None
        self._restore()

    def _restore(self) -> None:
        try:
            for number, handler in list(self._handlers.items()):
                if get_handler(number) is not self._stand_in:
                    continue
                if self._is_standard.pop(number, False):
                    set_handler(number, handler)
                else:
                    replace_handler(number, handler)
        finally:
            self._holder = 0

    def _deliver(self) -> None:
        for number in list(self.pending)[:1]:
            try:
                self._handlers[number](number, self.pending.pop(number, None))
            finally:
                self._deliver()

    def _record_signal(self, number: int, frame: FrameType | None) -> None:
        # Signals are no longer deferred, so call the real handler. This recording handler is still installed because
        # another handler raised an exception during ``_restore``.
        if not self._holder:
            self._handlers[number](number, frame)
            return
        self.pending[number] = frame
        if self.wake is not None:
            self.wake()


def is_from_signal_handler(error: BaseException) -> bool:
    """Returns whether an installed signal handler has raised ``error``."""
    codes = SIGNALS.handler_codes()
    return any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__))


def _code_of(handler: Any) -> object:
    while isinstance(handler, partial):
        handler = handler.func
    return getattr(handler, "__code__", None) or getattr(handler.__call__, "__code__", None)


SIGNALS: Final = HeldSignals()
after_fork_in_child(SIGNALS.after_fork)
