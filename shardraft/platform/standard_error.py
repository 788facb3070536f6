"""A replacement for ``sys.stderr`` that drops lines instead of waiting for a stalled pipe, terminal or disk.

A thread does the writing, because ``O_NONBLOCK`` would affect all processes that share the pipe, and files ignore it.
"""

from __future__ import annotations

import io
import os
import select
import sys
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

QUEUED_LINES_MAX: Final = 10_000
"""While this many lines wait to be written, further lines are dropped."""
DRAIN_SECONDS_MAX: Final = 2.0
"""How long an exiting process waits for its last lines to be written."""


class DroppingStream(io.TextIOBase):
    """Writes text to ``descriptor`` in the background. ``write`` and ``drain`` are safe in signal handlers.

    ``describe_gap`` returns the line that reports a number of dropped lines.
    """

    def __init__(self, descriptor: int, encode: Callable[[str], bytes], describe_gap: Callable[[int], str]) -> None:
        self._descriptor = descriptor
        self._encode = encode
        self._describe_gap = describe_gap
        self._queue: SimpleQueue[str | Callable[[], None]] = SimpleQueue()
        self._overflowed = 0
        self._failed = 0
        threading.Thread(target=self._write_forever, name="log-writer", daemon=True).start()

    @property
    def dropped_lines(self) -> int:
        return self._overflowed + self._failed

    def fileno(self) -> int:
        return self._descriptor

    def write(self, text: str) -> int:
        lines = text.count("\n")  # This rejects bytes, with which libraries test for a binary stream.
        if self._queue.qsize() < QUEUED_LINES_MAX:
            self._queue.put(text)
        else:
            self._overflowed += lines
        return len(text)

    def drain(self, seconds: float = DRAIN_SECONDS_MAX) -> bool:
        """Wait until the queued lines are written. Returns False after ``seconds``."""
        written = threading.Lock()
        written.acquire()
        self._queue.put(written.release)
        return written.acquire(timeout=seconds)

    def _write_forever(self) -> None:
        reported = 0
        while True:
            item = self._queue.get()
            if isinstance(item, str) and not self._write_all(item):
                self._failed += item.count("\n")
                continue
            # The dropped lines came after the queued ones, so the report follows those.
            if callable(item) or (self._queue.empty() and item.endswith("\n")):
                gap = self.dropped_lines - reported
                if gap and self._write_all(self._describe_gap(gap)):
                    reported += gap
            if callable(item):
                item()

    def _write_all(self, text: str) -> bool:
        data = self._encode(text)
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # Another process has made the shared pipe non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


def dropped_log_lines() -> int | None:
    """Return the number of lines that this process has dropped, or None if it has an ordinary ``sys.stderr``."""
    stream: object = sys.stderr
    return stream.dropped_lines if isinstance(stream, DroppingStream) else None


def drain_log() -> None:
    """Wait briefly for the queued lines. Call this before ``os._exit``, which would lose them."""
    stream: object = sys.stderr
    if isinstance(stream, DroppingStream):
        stream.drain()
