"""Makes batches larger under load: while many operations are in flight, new ones wait for the replies.

A reply wakes tasks, and most of them soon issue their next operation. If those were sent at once, they would be spread
over all shards in small batches, and a batch of three operations costs its hosts nearly as much as a batch of thirty.
So new operations wait, and are sent together with those of the tasks that the replies wake. This is Nagle's algorithm
(RFC 896) with a time limit; see docs/internals/architecture.md, "Waves".

If the latency is not caused by load, waiting would only add to it, so writes are sent at once.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from shardraft.types import NEVER_US
from shardraft_router.core.limits import RouterLimits


class Pacing(Enum):
    """The policy for when a lane may send its next requests while many operations are in flight."""

    TOGETHER = "together"
    """Send once nearly all operations in flight are answered. For writes, whose cost to hosts is mostly per batch."""
    HALVES = "halves"
    """Send once as many operations are waiting as are in flight, so that hosts serve one half while tasks prepare the
    other.
    """
    FREE = "free"
    """Send at once. For reads that a single host answers, where waiting saves nothing, and for transactions across
    shards and snapshot reads.
    """


_WAIT_FACTOR: Final = 3
"""Delayed operations are sent anyway after this multiple of the smoothed latency."""
_ANSWERS_MIN: Final = 32
"""The minimum number of replies from which ``Delay`` classifies the latency."""
_SPAN_US_MIN: Final = 500_000
"""The minimum time over which ``Delay`` collects replies before it classifies the latency."""
_UNIFORM_PERCENT_MIN: Final = 70
"""If the fastest reply took at least this percentage of the mean latency, the latency is not caused by load."""
_SPREAD_PERCENT_MAX: Final = 62
"""The latency is attributed to load again once the fastest reply takes less than this percentage of the mean.

It is lower than ``_UNIFORM_PERCENT_MIN`` to provide hysteresis.
"""


class Delay:
    """Classifies latency as caused by load, which larger batches reduce, or as a fixed cost of every batch.

    Under load requests queue, so some replies are much faster than most. A slow disk sync or a long network path delays
    all replies equally, and meanwhile the hosts could process further operations. Load is assumed until the samples
    show otherwise.
    """

    __slots__ = ("_answers", "_begun_us", "_quickest_us", "_sum_us", "is_from_load")

    def __init__(self) -> None:
        self.is_from_load = True
        self._answers = 0
        self._begun_us = 0
        self._quickest_us = NEVER_US
        self._sum_us = 0

    def answered(self, took_us: int, now_us: int) -> None:
        """Record a reply that arrived ``took_us`` after its request was sent."""
        if self._answers == 0:
            self._begun_us, self._sum_us = now_us, 0
        self._answers += 1
        self._sum_us += took_us
        if took_us < self._quickest_us:
            self._quickest_us = took_us
        if self._answers >= _ANSWERS_MIN and now_us - self._begun_us >= _SPAN_US_MIN:
            percent_min = _UNIFORM_PERCENT_MIN if self.is_from_load else _SPREAD_PERCENT_MAX
            self.is_from_load = 100 * self._quickest_us * self._answers < percent_min * self._sum_us
            self._answers = 0
            # Let the minimum drift upward, because old samples become irrelevant as disks and network paths change.
            self._quickest_us += self._quickest_us >> 4


class Pace:
    """Counts the operations in flight in all lanes of one kind, and decides whether those lanes may send more.

    Nothing is delayed below ``paced_operations_min`` operations in flight, or if the latency is not caused by load (see
    ``Delay``). The delay is at most a few times the recent latency, clamped to ``paced_ms_min`` and ``paced_ms_max``.
    """

    __slots__ = ("_awaited", "_delay", "_limits", "_pacing", "_sent_us", "_smoothed_us", "in_flight", "open")

    def __init__(self, pacing: Pacing, limits: RouterLimits) -> None:
        self._pacing = pacing
        self._limits = limits
        self._delay = Delay()
        self._sent_us = 0
        self._smoothed_us = 0
        """The smoothed time from sending the last request until enough replies had arrived to send more."""
        self._awaited = False
        """Whether ``in_flight`` has reached ``paced_operations_min`` since the last sample for ``_smoothed_us``.

        If so, the next sample is taken when the lanes may send again.
        """
        self.in_flight = 0
        """Operations that were sent and not answered."""
        self.open = True
        """Whether the lanes may send. It is decided once per flush, for all of them together."""

    @property
    def opens_us(self) -> int:
        """The time at which the lanes may send again even if no reply arrives."""
        limits = self._limits
        wait_us = max(limits.paced_ms_min * 1000, min(_WAIT_FACTOR * self._smoothed_us, limits.paced_ms_max * 1000))
        return self._sent_us + wait_us

    def decide(self, waiting: int, now_us: int) -> None:
        """Set ``open`` for this flush. ``waiting`` is the number of operations that are ready to be sent."""
        if self._pacing is Pacing.FREE or not self._delay.is_from_load:
            self.open, self._awaited = True, False
            return
        in_flight = self.in_flight
        answered = in_flight < self._limits.paced_operations_min or (
            self._pacing is Pacing.HALVES and waiting >= in_flight
        )
        self.open = answered or now_us >= self.opens_us
        if self.open and self._awaited:
            self._awaited = False
            self._update_estimate(now_us - self._sent_us, answered)

    def _update_estimate(self, took_us: int, answered: bool) -> None:
        """Update the smoothed latency with a wait of ``took_us``.

        If the wait timed out (``answered`` is false), hosts are slower than estimated by an unknown amount, so the
        estimate is raised to the full wait, as in RFC 6298, section 5.5.
        """
        longest_us = self._limits.paced_ms_max * 1000
        usual_us = (
            self._smoothed_us + (took_us - self._smoothed_us) // 4 if answered else max(took_us, self._smoothed_us)
        )
        self._smoothed_us = min(usual_us, longest_us)

    def sent(self, operations: int, now_us: int) -> None:
        """Record that a request with this many ``operations`` was sent."""
        self.in_flight += operations
        self._sent_us = now_us
        self._awaited |= self.in_flight >= self._limits.paced_operations_min

    def answered(self, took_us: int, now_us: int) -> None:
        """Record the latency of a reply; call this before ``ended``.

        Samples under light load are ignored as uninformative.
        """
        if self.in_flight >= self._limits.paced_operations_min:
            self._delay.answered(took_us, now_us)

    def ended(self, operations: int) -> None:
        """Record that a request with this many ``operations`` was answered or lost."""
        self.in_flight -= operations
        assert self.in_flight >= 0, "more operations ended than were sent"
