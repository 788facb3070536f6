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
"""CPython's private ``_signal`` module if it exists, and otherwise ``signal``.

The public module is slower, because it tries to convert each handler to an enum member.
"""
_SIGACTION: Final = None if sys.platform == "win32" else ctypes.PyDLL(None).sigaction
_SAVED_ACTION: Final = ctypes.create_string_buffer(512)
"""The buffer in which ``replace_handler`` saves a signal's ``struct sigaction``, to restore it afterwards."""
_FLAGS_OFFSET: Final = ctypes.sizeof(ctypes.c_void_p) + 128
_STANDARD_ACTIONS: Final[list[bytes]] = []
"""The ``_signature`` of the ``struct sigaction`` that Python installs for every handler; empty until it is known."""

get_handler: Final = _SIGNAL.getsignal
set_handler: Final = _SIGNAL.signal


def replace_handler(number: int, handler: object) -> bool:
    """Replace a signal's Python handler, but preserve its ``sigaction``.

    ``signal.signal`` alone would overwrite a handler that C code installed, and undo ``siginterrupt``, which gunicorn
    calls. Returns whether the signal has the ``sigaction`` that Python itself installs, in which case the cheaper
    ``set_handler`` is equivalent.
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
    """Return the handler, mask and flags of a Linux ``struct sigaction``.

    Only the first 8 bytes of the mask are included, because the C library leaves the rest undefined.
    """
    return action[:16] + action[_FLAGS_OFFSET : _FLAGS_OFFSET + 4]
