"""Makes a write to a pipe without a reader raise ``BrokenPipeError`` on Windows, which reports ``EINVAL`` instead."""

from __future__ import annotations

import errno
import os
import stat
from io import BufferedWriter, FileIO, TextIOWrapper
from typing import Any


class _Pipe(FileIO):
    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None


def reopen_if_pipe(stream: TextIOWrapper) -> TextIOWrapper:
    """Return the stream to use instead of ``stream``, which must stay open and have no buffered output."""
    if not stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode):
        return stream
    buffer = BufferedWriter(_Pipe(stream.fileno(), "w", closefd=False))
    return TextIOWrapper(buffer, stream.encoding, stream.errors, line_buffering=stream.write_through)
