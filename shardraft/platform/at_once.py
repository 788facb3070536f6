"""The system calls of every request: in C in a compiled build, otherwise in Python. Both pass the same tests.

The C functions that read and write do not release the GIL. They take a few microseconds, whereas releasing the GIL
would hand it to the flush thread for a hundred times as long (docs/internals/architecture.md, "The main loop").
"""

from __future__ import annotations

import os
from typing import Final

from shardraft.platform.polling import READABLE, new_poll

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


def wait_in_python(descriptors: tuple[int, ...], milliseconds: int) -> list[int]:
    """Wait until one of the descriptors is readable or closed, and return all that are.

    The result is empty after ``milliseconds``. The C version also returns early after it has run a signal handler.
    """
    poller = new_poll()
    for descriptor in descriptors:
        poller.register(descriptor, READABLE)
    return [descriptor for descriptor, _ in poller.poll(milliseconds)]


try:
    from shardraft.platform.system_calls import process_id, read_at_once, wait_readable, write_at_once
except ModuleNotFoundError:  # A source checkout has no extension module. Any other import failure is an error.
    process_id, read_at_once, wait_readable, write_at_once = os.getpid, read_in_python, wait_in_python, write_in_python

__all__ = ["process_id", "read_at_once", "wait_readable", "write_at_once"]
