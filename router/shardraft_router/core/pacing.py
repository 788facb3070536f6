"""Why many operations travel in few requests: while many are under way, further ones wait for their replies.

A reply wakes tasks, and most of them soon have their next operation. Sent at once, these would be spread
over all shards in small batches, and a batch costs its three hosts nearly as much whether it holds three
operations or thirty. So what arrives while much is under way leaves together with what the replies
bring (docs/architecture.md, "Waves"; it is Nagle's algorithm, RFC 896, with a bound). Where answers are late for other
reasons than work, waiting only adds to it, and writes leave at once.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from shardraft.types import NEVER_US
from shardraft_router.core.limits import RouterLimits


class Pacing(Enum):
    """When the next requests of a kind may leave, once many operations are under way."""

    TOGETHER = "together"
    """After nearly all of these were answered: a write costs its hosts most per batch."""
    HALVES = "halves"
    """As soon as as many operations wait as are under way: while one half is served, the other is made."""
    FREE = "free"
    """At once: one host answers alone, and nothing is saved by waiting."""


_PATIENCE: Final = 3
"""Answers that take so many times as long as they usually do are not waited for any longer."""
_ANSWERS_MIN: Final = 32
"""Of so many answers it is judged what they were waited for,"""
_SPAN_US_MIN: Final = 500_000
"""and of as many as come in this time."""
_ALIKE_PERCENT_MIN: Final = 70
"""The quickest answer took at least so much of what they took on average: they are not waited for because of work."""
_APART_PERCENT_MAX: Final = 62
"""It took less than this: they are, after all."""


class Delay:
    """What answers are waited for: work, of which larger batches make less, or what is the same for every batch.

    Work queues, so some answers come much sooner than most. The sync of a slow disk, or a long way, is in all of them
    alike, and while it passes the hosts could work on what waits here. It counts as work until the opposite was seen.
    """

    __slots__ = ("_answers", "_begun_us", "_quickest_us", "_sum_us", "is_work")

    def __init__(self) -> None:
        self.is_work = True
        self._answers = 0
        self._begun_us = 0
        self._quickest_us = NEVER_US
        self._sum_us = 0

    def answered(self, took_us: int, now_us: int) -> None:
        """An answer came ``took_us`` after its request had left."""
        if self._answers == 0:
            self._begun_us, self._sum_us = now_us, 0
        self._answers += 1
        self._sum_us += took_us
        if took_us < self._quickest_us:
            self._quickest_us = took_us
        if self._answers >= _ANSWERS_MIN and now_us - self._begun_us >= _SPAN_US_MIN:
            percent_min = _ALIKE_PERCENT_MIN if self.is_work else _APART_PERCENT_MAX
            self.is_work = 100 * self._quickest_us * self._answers < percent_min * self._sum_us
            self._answers = 0
            # Of long ago it says nothing any more: disks and ways change.
            self._quickest_us += self._quickest_us >> 4


class Pace:
    """What all lanes of one kind have under way, and whether more may leave now.

    Below ``paced_operations_min`` operations under way nothing waits, nor where waiting does not pay (``Delay``), and
    nothing waits for longer than a few times what answers took lately, within ``paced_ms_min`` and
    ``paced_ms_max``. ``open`` is decided once per flush, for all lanes alike.
    """

    __slots__ = ("_awaited", "_delay", "_limits", "_pacing", "_sent_us", "_usual_us", "in_flight", "open")

    def __init__(self, pacing: Pacing, limits: RouterLimits) -> None:
        self._pacing = pacing
        self._limits = limits
        self._delay = Delay()
        self._sent_us = 0
        self._usual_us = 0
        """How long after the last request the answers came that let more leave; smoothed."""
        self._awaited = False
        self.in_flight = 0
        """Operations that were sent and not answered."""
        self.open = True

    @property
    def opens_us(self) -> int:
        """When it opens even if nothing is answered."""
        limits = self._limits
        wait_us = max(limits.paced_ms_min * 1000, min(_PATIENCE * self._usual_us, limits.paced_ms_max * 1000))
        return self._sent_us + wait_us

    def look(self, waiting: int, now_us: int) -> None:
        """Decide for this flush; ``waiting`` operations would leave."""
        if self._pacing is Pacing.FREE or not self._delay.is_work:
            self.open, self._awaited = True, False
            return
        in_flight = self.in_flight
        answered = in_flight < self._limits.paced_operations_min or (
            self._pacing is Pacing.HALVES and waiting >= in_flight
        )
        self.open = answered or now_us >= self.opens_us
        if self.open and self._awaited:
            self._awaited = False
            self._learn(now_us - self._sent_us, answered)

    def _learn(self, took_us: int, answered: bool) -> None:
        """Waited in vain: hosts are slower than was thought, by how much will be seen (as in RFC 6298, 5.5)."""
        longest_us = self._limits.paced_ms_max * 1000
        usual_us = self._usual_us + (took_us - self._usual_us) // 4 if answered else max(took_us, self._usual_us)
        self._usual_us = min(usual_us, longest_us)

    def sent(self, operations: int, now_us: int) -> None:
        """A request with so many operations left."""
        self.in_flight += operations
        self._sent_us = now_us
        self._awaited |= self.in_flight >= self._limits.paced_operations_min

    def answered(self, took_us: int, now_us: int) -> None:
        """A request that has not ended yet got its answer; beside little else its time tells nothing."""
        if self.in_flight >= self._limits.paced_operations_min:
            self._delay.answered(took_us, now_us)

    def ended(self, operations: int) -> None:
        """It was answered, or is lost."""
        self.in_flight -= operations
        assert self.in_flight >= 0, "more was answered than sent"
