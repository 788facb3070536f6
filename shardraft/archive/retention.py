"""Decides how far back an archive reaches."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shardraft.archive.eras import Era, trusted_eras
from shardraft.archive.segments import DAY_US, HOUR_US, Base

KEEP_US_DEFAULT: Final = 7 * DAY_US
INFERRED_KEEP_US_MIN: Final = HOUR_US
"""A shorter span is more likely that of a young archive, and would make the archiver take bases all the time."""


def inferred_keep_us(bases: Sequence[Base], latest_us: int) -> int:
    """Return the retention of an archive that records none: the span that it has."""
    if len(bases) < 2:  # Retention never leaves fewer, so this archive has not reached its span yet.
        return max([KEEP_US_DEFAULT, *(latest_us - base.valid_us for base in bases)])
    return max(INFERRED_KEEP_US_MIN, latest_us - min(base.valid_us for base in bases))


def sufficient_bases(bases: Sequence[Base], eras: Sequence[Era], now_us: int, keep_us: int) -> list[Base]:
    """Return the bases from which the last ``keep_us`` can be restored, newest first. ``bases`` is oldest first."""
    trusted, skews_us = trusted_eras(eras), {era.number: era.skew_us for era in eras}
    usable = [base for base in bases if base.era in trusted and base.valid_us <= trusted[base.era].end_us]
    oldest_us = now_us - eras[-1].skew_us - keep_us
    # Bases are counted too, or an outage or an unnoticed jump of the clock would delete all but the last day.
    candidates = usable[::-1][keep_us // DAY_US :]
    return [base for base in candidates if base.valid_us - skews_us[base.era] <= oldest_us]
