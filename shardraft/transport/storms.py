"""Detects a *connection storm*: more clients connect than the process can admit at once.

See docs/troubleshooting/cannot-connect.md.
"""

from __future__ import annotations

from typing import Final

WAIT_SECONDS_MIN: Final = 0.5
"""A client that waits this long for its handshake shows a storm."""
ABANDONED_MIN: Final = 200
"""So do this many abandoned connections between two polls, because their clients will dial again."""
CALM_POLLS_MIN: Final = 10
"""A storm ends after this many polls without either sign, so that a short one is still seen by an operator."""


class StormDetector:
    """The caller must call ``poll`` about once a second."""

    def __init__(self) -> None:
        self._calm_polls = CALM_POLLS_MIN
        self._abandoned_total = 0
        self._longest_wait_seconds = 0.0

    @property
    def is_behind(self) -> bool:
        """Whether the latest poll found clients that the process could not admit in time."""
        return self._calm_polls == 0

    @property
    def is_storm(self) -> bool:
        return self._calm_polls < CALM_POLLS_MIN

    def poll(self, wait_seconds: float, abandoned_total: int) -> None:
        """Record the longest wait for a handshake since the previous poll, and the count of abandoned connections."""
        is_behind = wait_seconds >= WAIT_SECONDS_MIN or abandoned_total - self._abandoned_total >= ABANDONED_MIN
        self._longest_wait_seconds = max(wait_seconds, self._longest_wait_seconds if self.is_storm else 0.0)
        self._calm_polls = 0 if is_behind else self._calm_polls + 1
        self._abandoned_total = abandoned_total

    def gauges(self) -> dict[str, int]:
        """Return the named counters for status replies."""
        return {
            "connection_storm": int(self.is_storm),
            "connections_abandoned_total": self._abandoned_total,
            "process_handshake_wait_us": int(self._longest_wait_seconds * 1e6),
        }
