"""The counters and gauges of a gateway's processes, in shared memory, so that any process can report the totals.

Each process writes only its own row, so no lock is needed. A replacement continues the row of its predecessor, so the
totals never decrease.
"""

from __future__ import annotations

import mmap
import os
import tempfile
from typing import Final

DURATION_BOUNDS_SECONDS: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)

# The columns of a row. They are plain integers, because each request updates several.
PID, REQUESTS, STREAMS, HELD_BYTES, CERTIFICATE_WARNING = _GAUGES = range(5)
CLIENT_ERRORS, SERVER_ERRORS, LOG_LINES_DROPPED, WRITES_RETRIED, CPU_SECONDS, REQUEST_SECONDS = range(5, 11)
DURATIONS: Final = range(11, 11 + len(DURATION_BOUNDS_SECONDS) + 1)
_ROW_BYTES: Final = 256
"""A multiple of the size of a cache line, so that processes do not slow each other down."""


def create_counter_file(processes: int) -> int:
    """Return the descriptor of an unnamed file with a row for each process."""
    if hasattr(os, "memfd_create"):  # It needs no writable directory.
        descriptor: int = os.memfd_create("shardraft-gateway")
    else:
        descriptor, path = tempfile.mkstemp()
        os.unlink(path)
    os.ftruncate(descriptor, processes * _ROW_BYTES)
    return descriptor


class CounterTable:
    """The rows in the file ``descriptor``, of which ``index`` is this process's. Without a file, one private row."""

    def __init__(self, descriptor: int | None = None, index: int = 0) -> None:
        self.is_shared = descriptor is not None
        memory = memoryview(bytearray(_ROW_BYTES) if descriptor is None else mmap.mmap(descriptor, 0))
        self.rows = [memory[start : start + _ROW_BYTES].cast("d") for start in range(0, len(memory), _ROW_BYTES)]
        self.own = self.rows[index]
        self._inherited = list(self.own)

    def publish(self, column: int, value: float) -> None:
        """Record a counter that this process keeps elsewhere, and that started at 0 with this process."""
        self.own[column] = self._inherited[column] + value

    def total(self, column: int) -> float:
        return sum(row[column] for row in self.rows)

    def clear_gauges(self, index: int) -> None:
        """Reset the gauges of a process that has exited."""
        for column in _GAUGES:
            self.rows[index][column] = 0
