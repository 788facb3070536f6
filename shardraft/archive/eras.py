"""Jumps of the archiver's clock, and which dates remain trustworthy after them (docs/protocol/archive.md, "Eras").

An *era* is the part of an archive between two jumps. Dates increase within an era, and a replay never leaves its era.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import attrs

from shardraft.types import INTEGER_MAX

STEP_US_MAX: Final = 5_000_000
"""A larger change of the clock is a *jump*, and begins an era."""
AGREEMENT_US_MAX: Final = 60_000_000
"""The clocks of two eras *agree* if their skews differ by at most this much."""
_DRIFT_DIVISOR: Final = 1000
"""The clocks of a host and of the archiver may drift apart by one part in this many."""


@attrs.frozen(slots=True)
class Era:
    number: int = 0
    start_us: int = 0
    """The date just after the jump."""
    skew_us: int = 0
    """The sum of all jumps so far. A date minus its era's skew is a time that never jumps."""


FIRST_ERAS: Final = (Era(),)
"""The eras of an archive whose clock has never jumped."""


@attrs.frozen(slots=True)
class Trust:
    """How far the dates of one era can be used."""

    end_us: int
    """Later dates belong to a later era."""
    error_us: int
    """How far the era's clock differs from the newest one."""


def trusted_eras(eras: Sequence[Era]) -> dict[int, Trust]:
    """Return the eras whose dates can be used, by number. The newest clock is taken to be right."""
    trusted, newest, end_us = {}, eras[-1], INTEGER_MAX
    first_agreeing = next(era for era in eras if _agree(era, newest))
    for era in reversed(eras):
        # A clock that later returned to where it had been was wrong in between.
        if _agree(era, newest) or era.number < first_agreeing.number:
            trusted[era.number] = Trust(end_us, abs(era.skew_us - newest.skew_us))
            end_us = min(end_us, era.start_us - 1)
    return trusted


def _agree(one: Era, other: Era) -> bool:
    return abs(one.skew_us - other.skew_us) <= AGREEMENT_US_MAX


class DateClock:
    """Returns dates. It follows the time of day only in ``adjust``, so that no jump falls into a round of copying."""

    def __init__(self, wall_us: Callable[[], int], monotonic_us: Callable[[], int]) -> None:
        self._wall_us = wall_us
        self._monotonic_us = monotonic_us
        self._offset_us = 0
        self.adjust(self.change_us())

    def __call__(self) -> int:
        return self._monotonic_us() + self._offset_us

    def change_us(self) -> int:
        """Return how far the time of day has been set since the last ``adjust``."""
        date_us = self()  # In this order, a delay between the two readings makes dates late, and never early.
        return self._wall_us() - date_us

    def adjust(self, change_us: int) -> None:
        self._offset_us += change_us


@attrs.frozen(slots=True)
class ClockGain:
    """How much further the archiver's clock has advanced than the logs' time, while no archiver was running."""

    total_us: int
    unexplained_us: int
    """The part of ``total_us`` in which a log's time certainly did not stand still."""


def jump_while_stopped(eras: Sequence[Era], latest_us: int, now_us: int, gain: ClockGain) -> int:
    """Return how far the clock has jumped since the archive's latest date, or 0 if no jump is evident."""
    tolerance_us = STEP_US_MAX + abs(now_us - latest_us) // _DRIFT_DIVISOR
    if gain.total_us < -tolerance_us or gain.unexplained_us > tolerance_us:
        return gain.total_us
    # An outage of the cluster looks like a jump forward. But a clock that was just set back has more likely returned.
    set_back_us = eras[-2].skew_us - eras[-1].skew_us if len(eras) > 1 else 0
    is_recent = latest_us < eras[-1].start_us + set_back_us
    if is_recent and set_back_us > AGREEMENT_US_MAX and gain.total_us >= set_back_us - tolerance_us:
        return set_back_us
    return 0
