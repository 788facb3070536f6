"""The log's time, by which keys and sessions expire (docs/protocol.md, "The log's time").

It runs only while the group has a leader that is awake: were all time counted, every client would look dead after an
outage. Followers keep it too, since a new leader that went on from the last entry alone would lose what has passed
since, and in an idle group with frequent elections nothing would ever expire.
"""

from __future__ import annotations

from typing import Final

from shardraft.config import RaftConfig

_PAUSE_MS_MIN: Final = 1_000


def pause_us_min(config: RaftConfig) -> int:
    """A gap between two signs of a leader's life that is longer than this is an outage, and does not count."""
    return 1000 * max(_PAUSE_MS_MIN, 2 * config.election_timeout_ms)


class LogClock:
    """How much of the log's time has passed since the last entry of one replica's log.

    ``passed_us`` is never more than this host's clock has run since it got that entry, so the log's time cannot run
    ahead. ``is_watched``: the caller asks the leader for the time several times a second, even while the group rests.
    """

    __slots__ = ("_pause_us_min", "is_watched", "passed_us", "seen_us")

    def __init__(self, config: RaftConfig, now_us: int) -> None:
        self._pause_us_min = pause_us_min(config)
        self.is_watched = False
        self.passed_us = 0
        self.seen_us = now_us
        """Up to when it is decided which time counts."""

    def restart(self, now_us: int) -> None:
        """The log has a new last entry."""
        self.passed_us = 0
        self.seen_us = now_us

    def sign_of_life(self, now_us: int) -> None:
        """The leader is awake now: the time since its last sign counts, unless that was a pause."""
        gap_us = now_us - self.seen_us
        if gap_us > 0:
            self.seen_us = now_us
            if gap_us <= self._pause_us_min:
                self.passed_us += gap_us

    def ran(self, since_us: int, until_us: int) -> None:
        """The leader was awake all the time from ``since_us`` until ``until_us``; what lies before does not count."""
        if until_us > self.seen_us:
            self.passed_us += until_us - max(since_us, self.seen_us)
            self.seen_us = until_us
