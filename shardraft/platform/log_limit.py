"""Limits the log lines that remote parties can trigger, so that they cannot fill the disk."""

from __future__ import annotations

from collections import Counter
from typing import Final

RATE_LIMIT_WINDOW_SECONDS: Final = 60.0
CALLER_LINES_MAX: Final = 5
"""Limit on the lines about one caller in a window, so that its retries do not hide other callers."""


class LogLimit:
    """Allows ``lines_max`` lines in each window."""

    def __init__(self, lines_max: int) -> None:
        self._lines_max = lines_max
        self._began = -float("inf")
        self._lines: Counter[str | None] = Counter()
        """The allowed lines of this window by caller, so it has at most ``lines_max`` entries."""
        self._suppressed = 0

    def allow(self, now: float, caller: str | None = None) -> bool:
        """Count a line, and return whether to log it. Without a ``caller``, only ``lines_max`` applies."""
        if now - self._began >= RATE_LIMIT_WINDOW_SECONDS:
            self._began = now
            self._lines.clear()
        if self._lines.total() >= self._lines_max or (caller is not None and self._lines[caller] >= CALLER_LINES_MAX):
            self._suppressed += 1
            return False
        self._lines[caller] += 1
        return True

    def take_suppressed(self) -> dict[str, int]:
        """Return the log field that counts the lines omitted since the last call, if there are any."""
        suppressed, self._suppressed = self._suppressed, 0
        return {"suppressed": suppressed} if suppressed else {}
