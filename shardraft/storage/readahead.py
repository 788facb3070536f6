"""Decides when a page fault in the state file also reads the surrounding pages.

A lookup needs a few pages, and readahead would add hundreds of KiB to each. *Bulk reads*, such as snapshots and merges,
need most pages, and without readahead would wait for the disk once per page. Both use LMDB's single memory map, and the
kernel has one setting per map. So readahead is on only during a bulk read, and lookups suspend it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

LARGE_ROW_PAGES_MIN: Final = 8
"""If the average row has at least this many pages, lookups use readahead too, instead of one disk read per page."""


class Readahead:
    """The readahead setting of one memory map, which ``switch`` changes. Any thread may use it."""

    def __init__(self, switch: Callable[[bool], object]) -> None:
        self._switch = switch
        self._lock = threading.Lock()
        self._bulk_reads = 0
        self._has_large_rows = False
        switch(False)

    @contextmanager
    def bulk_read(self) -> Iterator[None]:
        """Turn readahead on for a block. Blocks may nest and overlap."""
        self._update(1)
        try:
            yield
        finally:
            self._update(-1)

    def suspend(self) -> None:
        """Turn readahead off for lookups, until ``resume`` is called or a bulk read begins or ends."""
        if self._bulk_reads and not self._has_large_rows:
            self._switch(False)

    def resume(self) -> None:
        if self._bulk_reads:
            self._update(0)

    def set_size(self, rows: int, pages: int) -> None:
        """Record how many rows the file has, and how many pages they take."""
        self._has_large_rows = pages >= LARGE_ROW_PAGES_MIN * rows > 0
        self._update(0)

    def _update(self, added_bulk_reads: int) -> None:
        with self._lock:
            self._bulk_reads += added_bulk_reads
            self._switch(self._bulk_reads > 0 or self._has_large_rows)
