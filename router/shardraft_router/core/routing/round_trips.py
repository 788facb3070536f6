"""Estimates how far away and how fast a replica is, from the times that its replies take."""

from __future__ import annotations

from typing import Final

UNMEASURED_US: Final = 1 << 40
"""The distance of a replica that has not answered yet. It sorts after all measured distances."""
NEAR_US: Final = 15_000
"""Distances that differ by less than this are treated as equal, because busy machines cause as much variation."""
QUEUEING_US_MAX: Final = 50_000
"""A delay of up to this much is attributed to load, not to distance, so that busy learners do not yield to voters."""
SLOW_REPLIES: Final = 3
"""An estimate rises only after this many consecutive slower replies, so that one outlier has no effect."""
MEAN_REPLIES: Final = 8
"""A ``RecentMean`` covers about this many round trips."""
FADE_US: Final = 1_000_000
"""A ``RecentMean`` is outdated after this long without a reply."""


def near_limit_us(distance_us: int) -> int:
    """Return the greatest distance that is about as near as ``distance_us``."""
    return distance_us + distance_us // 4 + NEAR_US


class RecentMinimum:
    """The least of the recent samples. It ignores samples that exceed it by no more than ``tolerance_us``."""

    def __init__(self, tolerance_us: int) -> None:
        self.us = UNMEASURED_US
        self._tolerance_us = tolerance_us
        self._slower = 0
        self._least_slower_us = 0
        self._counted_us = 0

    def lower_to(self, took_us: int) -> None:
        """Add a sample that is only an upper bound, and so cannot raise the estimate."""
        if took_us <= self.us + self._tolerance_us:
            self.us, self._slower = min(self.us, took_us), 0

    def add(self, sent_us: int, now_us: int) -> None:
        took_us = now_us - sent_us
        if took_us <= self.us + self._tolerance_us:
            self.lower_to(took_us)
        elif sent_us >= self._counted_us:  # One pause delays all requests in flight, so they count as one sample.
            self._least_slower_us = min(self._least_slower_us, took_us) if self._slower else took_us
            self._slower, self._counted_us = self._slower + 1, now_us
            if self._slower >= SLOW_REPLIES:
                self.us, self._slower = self._least_slower_us, 0


class RecentMean:
    """The moving average of a replica's round trips. The fast path adds to it without the mutex."""

    def __init__(self) -> None:
        self.us = 0
        self.outdated_us = 0
        """When the mean becomes outdated, unless a reply arrives first."""
        self._counted_us = 0

    def add(self, sent_us: int, now_us: int, distance_us: int) -> None:
        if sent_us >= self._counted_us:  # One pause delays all requests in flight, so they count as one sample.
            mean_us = max(self.us, distance_us)
            self.us = mean_us + (now_us - sent_us - mean_us) // MEAN_REPLIES
            self._counted_us, self.outdated_us = now_us, now_us + FADE_US

    def fade(self, target_us: int, now_us: int) -> None:
        """Halve the difference from ``target_us`` for each ``FADE_US`` without a reply."""
        halvings = max(0, 1 + (now_us - self.outdated_us) // FADE_US)  # Another thread may just have added a reply.
        self.us, self.outdated_us = target_us + ((self.us - target_us) >> halvings), now_us + FADE_US
