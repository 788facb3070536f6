"""Reading and replacing Python's signal handlers quickly, without changing how the system delivers signals."""

from __future__ import annotations

import ctypes
import signal
import sys
from typing import Any, Final

STANDARD_SIGNALS: Final = tuple(
    int(number) for number in signal.valid_signals() if number < getattr(signal, "SIGRTMIN", signal.NSIG)
)
_SIGNAL: Final[Any] = sys.modules.get("_signal") or signal
"""CPython's private module if it exists: the public one is slow, because it tries to make an enum of each handler."""
_SIGACTION: Final = None if sys.platform == "win32" else ctypes.PyDLL(None).sigaction
_SAVED_ACTION: Final = ctypes.create_string_buffer(512)
"""An opaque ``struct sigaction``."""

get_handler: Final = _SIGNAL.getsignal


def replace_handler(number: int, handler: object) -> None:
    """Change only what Python calls: ``siginterrupt`` (gunicorn) and handlers written in C stay as they are."""
    if _SIGACTION is None:
        _SIGNAL.signal(number, handler)
        return
    _SIGACTION(number, None, _SAVED_ACTION)
    try:
        _SIGNAL.signal(number, handler)
    finally:
        _SIGACTION(number, _SAVED_ACTION, None)
