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
_FLAGS_OFFSET: Final = ctypes.sizeof(ctypes.c_void_p) + 128
_STANDARD_ACTIONS: Final[list[bytes]] = []
"""The signature of the action that Python installs for any handler, once it is known."""

get_handler: Final = _SIGNAL.getsignal
set_handler: Final = _SIGNAL.signal


def replace_handler(number: int, handler: object) -> bool:
    """Change only what Python calls: ``siginterrupt`` (gunicorn) and handlers written in C stay as they are.

    Returns whether the signal has Python's standard action, so that the cheaper ``set_handler`` changes nothing else.
    """
    if _SIGACTION is None:
        set_handler(number, handler)
        return True
    _SIGACTION(number, None, _SAVED_ACTION)
    if _signature(_SAVED_ACTION.raw) in _STANDARD_ACTIONS:
        set_handler(number, handler)
        return True
    try:
        set_handler(number, handler)
        if not _STANDARD_ACTIONS and sys.platform == "linux":
            installed = ctypes.create_string_buffer(len(_SAVED_ACTION))
            _SIGACTION(number, None, installed)
            _STANDARD_ACTIONS.append(_signature(installed.raw))
    finally:
        _SIGACTION(number, _SAVED_ACTION, None)
    return False


def _signature(action: bytes) -> bytes:
    """Handler, mask and flags of a Linux ``struct sigaction``. The C library leaves the rest of the mask undefined."""
    return action[:16] + action[_FLAGS_OFFSET : _FLAGS_OFFSET + 4]
