"""Lets the consumer of a queue read spare rows, so that it need not read on whenever a repair deletes the head."""

from __future__ import annotations

from typing import Final

SPARE_ROWS_MAX: Final = 16
SPARE_BYTES_MAX: Final = 64 << 10
SCANS_WITH_SPARE_ROWS: Final = 32
"""After a scan has had to read on, this many further scans of its range read spare rows at once."""
RANGES_MAX: Final = 64


class SpareRows:
    """The ranges whose scans had to read on. A range is known by the bound at which its scans end."""

    def __init__(self) -> None:
        self._ranges: dict[bytes, tuple[int, int]] = {}
        """The number of spare rows, and of the remaining scans, oldest first."""

    def add(self, bound: bytes, row_bytes: int) -> int:
        """Record that a scan with rows of about ``row_bytes`` must read on, and return its number of spare rows."""
        rows = min(SPARE_ROWS_MAX, SPARE_BYTES_MAX // max(1, row_bytes))
        self._ranges[bound] = rows, SCANS_WITH_SPARE_ROWS
        if len(self._ranges) > RANGES_MAX:
            del self._ranges[next(iter(self._ranges))]
        return rows

    def take(self, bound: bytes) -> int:
        """Return the number of spare rows for a new scan."""
        rows, scans = self._ranges.pop(bound, (0, 0))
        if scans > 1:
            self._ranges[bound] = rows, scans - 1
        return rows
