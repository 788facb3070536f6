"""Decides when a page fault in the state file also reads the surrounding pages.

A lookup needs a few pages, and readahead would add hundreds of KiB to each. *Bulk reads*, such as snapshots and merges,
need most pages, and without readahead would wait for the disk once per page. Both use LMDB's single memory map, and the
kernel has one setting per map. So readahead is on only during a bulk read, and lookups suspend it.

A client's scan is a bulk read once it has proved to be long (``LongScans``).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final

LARGE_ROW_PAGES_MIN: Final = 8
"""If the average row has at least this many pages, lookups use readahead too, instead of one disk read per page."""
LONG_SCAN_BYTES_MIN: Final = 256 << 10
"""A scan of adjacent rows reads ahead after this many bytes."""
LONG_SCAN_SHARE: Final = 32
LONG_SCAN_BYTES_MAX: Final = 32 << 20
"""A scan of rows in many slots reads ahead after one part in ``LONG_SCAN_SHARE`` of the state, within the two limits.

It reads ahead in every slot of every run, so a shorter scan would read mostly pages that it never needs.
"""
TRACKED_SCANS_MAX: Final = 64
"""The most unfinished scans whose length is remembered. The one that has paused longest is forgotten first."""
TRACKED_BYTES_MIN: Final = 64 << 10
"""A first page that is full with fewer bytes is taken for a short list, unless its time slice has ended.

So such lists displace no long scan, and paging through cached keys does not pay for switching readahead.
"""


class Readahead:
    """The readahead setting of one memory map, which ``switch`` changes. Any thread may use it."""

    def __init__(self, switch: Callable[[bool], object]) -> None:
        self._switch = switch
        self._lock = threading.Lock()
        self._bulk_reads = 0
        self.has_large_rows = False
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
        if self._bulk_reads and not self.has_large_rows:
            self._switch(False)

    def resume(self) -> None:
        if self._bulk_reads:
            self._update(0)

    def begin_page(self, is_long: bool) -> None:
        """Begin a page of a scan: as a bulk read if the scan is long, and otherwise as a lookup."""
        if is_long:
            self._update(1)
        else:
            self.suspend()

    def end_page(self, is_long: bool) -> None:
        if is_long:
            self._update(-1)
        else:
            self.resume()

    def set_size(self, rows: int, pages: int) -> None:
        """Record how many rows the file has, and how many pages they take."""
        self.has_large_rows = pages >= LARGE_ROW_PAGES_MIN * rows > 0
        self._update(0)

    def _update(self, added_bulk_reads: int) -> None:
        with self._lock:
            self._bulk_reads += added_bulk_reads
            self._switch(self._bulk_reads > 0 or self.has_large_rows)


class LongScans:
    """Adds up the pages of each scan. Any thread may use it.

    Requests do not identify their scan. So a page continues an earlier one if it has the same ``scan``, which stands
    for the arguments that all pages share, and begins inside the keys that the earlier page has read.
    """

    def __init__(self) -> None:
        self.scattered_bytes_min = LONG_SCAN_BYTES_MIN
        """The bytes after which a scan of rows in many slots is long."""
        self._lock = threading.Lock()
        self._pages: dict[tuple[Hashable, bytes], tuple[bytes, int]] = {}
        """By scan and by the edge at which its latest page began: that page's last key, and the scan's bytes so far."""

    def set_size(self, state_bytes: int) -> None:
        self.scattered_bytes_min = min(max(state_bytes // LONG_SCAN_SHARE, LONG_SCAN_BYTES_MIN), LONG_SCAN_BYTES_MAX)

    def resume(self, scan: Hashable, edge: bytes, reverse: bool) -> int:
        """Return the bytes that a scan has read before the page that starts at ``edge``, or ends there if reversed."""
        with self._lock:
            for (other, began), (last, read_bytes) in self._pages.items():
                if other == scan and (
                    last <= edge and (not began or edge < began) if reverse else began < edge <= last + b"\0"
                ):
                    del self._pages[other, began]
                    return read_bytes
        return 0

    def pause(self, scan: Hashable, edge: bytes, last: bytes, read_bytes: int, is_interrupted: bool) -> None:
        """Record a page from ``edge`` through ``last``, after which the scan has read ``read_bytes`` in all."""
        if read_bytes >= TRACKED_BYTES_MIN or is_interrupted:
            with self._lock:
                self._pages[scan, edge] = last, read_bytes
                if len(self._pages) > TRACKED_SCANS_MAX:
                    del self._pages[next(iter(self._pages))]
