"""The log's time, by which keys and sessions expire (docs/protocol/expiry.md, "The log's time").

This time advances only while the group has a leader that can commit. Otherwise every session and TTL could expire
during an outage. Followers track it too: if a new leader continued from the last entry's timestamp alone, the time
since that entry would be lost, and nothing would ever expire in an idle group with frequent elections.
"""

from __future__ import annotations

from typing import Final

from shardraft.config import RaftConfig

_PAUSE_MS_MIN: Final = 1_000
_COMMIT_PAUSES_MAX: Final = 4
"""However slow recent commits were, a wait of this many times ``pause_us_min`` for a commit is an outage."""


def pause_us_min(config: RaftConfig) -> int:
    """Return the longest gap in a leader's activity that still advances the log's time. A longer gap is an outage."""
    return 1000 * max(_PAUSE_MS_MIN, 2 * config.election_timeout_ms)


class LogClock:
    """Measures how much of the log's time has passed since the last entry of one replica's log."""

    __slots__ = ("_pause_us_min", "is_paused", "is_polled", "offset_us", "passed_us", "updated_us")

    def __init__(self, config: RaftConfig, now_us: int) -> None:
        self._pause_us_min = pause_us_min(config)
        self.is_paused = False
        """Whether this replica leads but cannot commit, which is an outage too."""
        self.is_polled = False
        """Whether the host polls the log's time on the leader several times a second, even while the group is
        quiescent.

        If so, a long gap between two polls means that the process was paused, and the gap is not added to the log's
        time.
        """
        self.offset_us: int | None = None
        """In a local store, the log's time minus the host time. The log's time then has no outages."""
        self.passed_us = 0
        """The log's time since the last entry.

        It never exceeds the time since that entry was appended, so the log's time cannot run ahead of the hosts'
        clocks.
        """
        self.updated_us = now_us
        """The host time up to which ``passed_us`` has been updated."""

    def restart(self, now_us: int) -> None:
        """Restart the measurement because the log has a new last entry."""
        self.passed_us = 0
        self.updated_us = now_us

    def record_activity(self, now_us: int) -> None:
        """Record that the leader is active, and add the time since the last update to the log's time.

        A gap of more than ``pause_us_min`` is an outage, and is not added.
        """
        gap_us = now_us - self.updated_us
        if gap_us > 0:
            self.updated_us = now_us
            if gap_us <= self._pause_us_min and not self.is_paused:
                self.passed_us += gap_us

    def watch_commits(self, waited_us: int, usual_us: int) -> None:
        """Pause while an entry has waited ``waited_us`` for its commit, if that is far longer than ``usual_us``."""
        slow_us = min(2 * usual_us, _COMMIT_PAUSES_MAX * self._pause_us_min)
        self.is_paused = waited_us > max(self._pause_us_min, slow_us)

    def limit_to_pause(self) -> None:
        """Count no more than a short gap since a follower's last entry, which is uncommitted. Its leader pauses too."""
        self.passed_us = min(self.passed_us, self._pause_us_min)

    def advance_to(self, passed_us: int, now_us: int) -> None:
        """Set the log's time since the last entry, unless it is higher already."""
        self.passed_us = max(self.passed_us, passed_us)
        self.updated_us = now_us

    def add_interval(self, since_us: int, until_us: int) -> None:
        """Add an interval during which the leader was continuously active.

        Any gap between the last update and ``since_us`` is skipped.
        """
        if until_us > self.updated_us:
            self.passed_us += until_us - max(since_us, self.updated_us)
            self.updated_us = until_us
