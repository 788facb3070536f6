"""Writers that write several log blocks concurrently: in C in a compiled build, and otherwise with Python threads.

Both implement ``Writer`` and pass the same tests. The C writer never takes the GIL, so it and the main loop never wait
for each other (docs/internals/storage.md, "The log").
"""

from __future__ import annotations

import errno
import threading
import time
from collections import deque
from queue import SimpleQueue
from typing import Final, Protocol

from shardraft.platform.polling import Waker
from shardraft.storage.log.segment import BLOCKS_IN_FLIGHT_MAX, write_all

try:
    from shardraft.storage.log.block_writer import BlockWriter as _CompiledWriter
except ModuleNotFoundError:
    _CompiledWriter = None  # type: ignore[assignment,misc]  # Only compiled builds have it.

WRITES_MAX: Final = BLOCKS_IN_FLIGHT_MAX
"""The most writes that may be in flight. A caller with more data must wait, and join it into one write."""


class Writer(Protocol):
    """Writes asynchronously to files that were opened with ``O_DSYNC``, so a successful write is durable."""

    def fileno(self) -> int:
        """Return a descriptor for epoll that is readable when ``take_finished`` has results, and rarely without."""
        ...

    def write(self, fd: int, parts: tuple[bytes, ...], at: int, /) -> None:
        """Start writing the parts consecutively from offset ``at``. At most ``WRITES_MAX`` writes may be in flight."""
        ...

    def take_finished(self) -> list[int]:
        """Return the results of finished writes in submission order: 0 for success, or an ``errno``.

        A result is withheld until all earlier writes have finished. A write to a deleted file fails with ``ENOENT``.
        """
        ...

    def stop(self, seconds: float, /) -> bool:
        """Finish the submitted writes and stop the threads. Returns False if a thread still runs after ``seconds``."""
        ...


class _Write:
    """A write in flight. ``error`` is None until it finishes, and then 0 or an ``errno``."""

    def __init__(self, fd: int, parts: tuple[bytes, ...], at: int) -> None:
        self.fd = fd
        self.parts = parts
        self.at = at
        self.error: int | None = None


class ThreadsWriter:
    """The ``Writer`` that uses Python threads."""

    def __init__(self, threads: int) -> None:
        self._event = Waker()
        self._submitted: SimpleQueue[_Write | None] = SimpleQueue()
        self._in_flight: deque[_Write] = deque()
        self._is_stopped = False
        self._threads = [threading.Thread(target=self._run, name="shardraft-log", daemon=True) for _ in range(threads)]
        for thread in self._threads:
            thread.start()

    def fileno(self) -> int:
        return self._event.descriptor

    def write(self, fd: int, parts: tuple[bytes, ...], at: int, /) -> None:
        if self._is_stopped or len(self._in_flight) == WRITES_MAX:
            raise RuntimeError("the writer was stopped" if self._is_stopped else "too many writes are in flight")
        write = _Write(fd, parts, at)
        self._in_flight.append(write)
        self._submitted.put(write)

    def take_finished(self) -> list[int]:
        self._event.clear()  # Clear first: a write that finishes after this point sets the event again.
        taken = []
        while self._in_flight and (error := self._in_flight[0].error) is not None:
            self._in_flight.popleft()
            taken.append(error)
        return taken

    def stop(self, seconds: float, /) -> bool:
        self._is_stopped = True
        for _ in self._threads:
            self._submitted.put(None)
        until = time.monotonic() + seconds
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def _run(self) -> None:
        while (write := self._submitted.get()) is not None:
            try:
                write_all(write.fd, write.parts, write.at)
                write.error = 0
            except OSError as error:
                write.error = error.errno
            finally:
                if write.error is None:
                    write.error = errno.EIO
                self._event.wake()


def make_writer() -> Writer:
    """Return the C writer if it was compiled, and otherwise the Python writer."""
    return ThreadsWriter(WRITES_MAX) if _CompiledWriter is None else _CompiledWriter(WRITES_MAX)
