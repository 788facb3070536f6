"""Non-blocking socket reads and writes: in C in a compiled build, otherwise in Python. Both pass the same tests.

The C functions do not release the GIL. A non-blocking system call takes a few microseconds, whereas releasing the GIL
would hand it to the flush thread for a hundred times as long (docs/architecture.md, "The main loop").
"""

from __future__ import annotations

import os
from typing import Final

_RECEIVE_BYTES: Final = 64 << 10
"""Maximum size of one read in Python. The C version reads up to 256 KiB, because it allocates only what arrives."""


def read_in_python(fd: int) -> bytes | None:
    """Return the available bytes, None if there are none yet, or b"" at end of file or on any error."""
    try:
        return os.read(fd, _RECEIVE_BYTES)
    except BlockingIOError:
        return None
    except OSError:
        return b""


def write_in_python(fd: int, data: bytes) -> int:
    """Write as much of ``data`` as the kernel accepts.

    Returns the byte count, or 0 if the write would block or fails.
    """
    try:
        return os.write(fd, data)
    except OSError:
        return 0


try:
    from shardraft.platform.socket_calls import read_at_once, write_at_once
except ModuleNotFoundError:  # A source checkout has no extension module. Any other import failure is an error.
    read_at_once, write_at_once = read_in_python, write_in_python

__all__ = ["read_at_once", "write_at_once"]
