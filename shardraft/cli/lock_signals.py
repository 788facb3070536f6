"""The signals of a ``shardraft lock`` that waits. Once its command runs, ``run_group`` forwards them instead."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

HANGUP_SECONDS_MAX: Final = 1.0
"""How long after SIGHUP a terminal may disappear. Shells and terminal emulators send the signal before they exit."""


@contextmanager
def waiter_signals() -> Iterator[None]:
    """Survive the signals that reload a service, and turn those that stop it into ``KeyboardInterrupt``.

    A standby gets the same signals as the holder, but has no command to reload yet.
    The exception lets a waiter leave the lock's queue.
    """
    hangup = _Hangup()
    # Handlers are used instead of SIG_IGN, which the command would inherit.
    handlers = {"SIGHUP": hangup.handle, "SIGQUIT": signal.default_int_handler, "SIGUSR1": _skip, "SIGUSR2": _skip}
    try:
        with ExitStack() as stack:
            stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
            for name, handler in handlers.items():
                number = getattr(signal, name, None)
                if number is not None and signal.getsignal(number) == signal.SIG_DFL:  # Not if ignored, as by nohup.
                    stack.callback(signal.signal, number, signal.signal(number, handler))
            yield
    finally:
        if hangup.has_happened:
            signal.raise_signal(signal.SIGHUP)  # No terminal is left for a message, so the exit status tells the cause.


def _skip(number: int, frame: object) -> None:
    pass


class _Hangup:
    """Tells the hangup of this process's terminal from a SIGHUP that requests a reload."""

    def __init__(self) -> None:
        self.has_happened = False
        self._had_terminal = _has_terminal()

    def handle(self, number: int, frame: object) -> None:
        # A closing terminal sends the signal twice, and the second must not interrupt the cleanup.
        if self.has_happened or not self._had_terminal:
            return
        if not _has_terminal():
            self.has_happened = True
            raise KeyboardInterrupt
        timer = threading.Timer(HANGUP_SECONDS_MAX, _repeat_if_hung_up)
        timer.daemon = True
        timer.start()


def _repeat_if_hung_up() -> None:
    if not _has_terminal():
        os.kill(os.getpid(), signal.SIGHUP)


def _has_terminal() -> bool:
    """Returns whether this process has a controlling terminal. A hangup takes it away."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | getattr(os, "O_NONBLOCK", 0)))
    except OSError:
        return False
    return True
