"""Lets a command delete its temporary files when a signal stops it."""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import click

CLEANUP_SECONDS_MAX: Final = 5.0
"""How long further signals are ignored. A closing terminal sends two, and the second would interrupt the cleanup."""


def clean_up_on_signals() -> None:
    """Make SIGTERM and SIGHUP raise ``KeyboardInterrupt``, and end the process only after the current command.

    Call it before creating any file. The command must not run trio, which tolerates that exception only from SIGINT.
    """
    if threading.current_thread() is threading.main_thread():
        click.get_current_context().with_resource(_interrupting())


@contextmanager
def _interrupting() -> Iterator[None]:
    received, received_at = 0, -math.inf

    def interrupt(number: int, frame: object) -> None:
        nonlocal received, received_at
        if time.monotonic() - received_at > CLEANUP_SECONDS_MAX:
            received, received_at = number, time.monotonic()
            raise KeyboardInterrupt

    numbers = [getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGHUP") if hasattr(signal, name)]
    defaults = (signal.SIG_DFL, signal.default_int_handler)  # An ignored signal stays ignored, as nohup requires.
    former = {number: signal.signal(number, interrupt) for number in numbers if signal.getsignal(number) in defaults}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
        if former.get(received) is signal.SIG_DFL:
            signal.raise_signal(received)  # The parent process must see which signal ended the command.
