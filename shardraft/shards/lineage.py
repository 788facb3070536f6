"""Where the counters of a recovered or restored shard start (docs/protocol.md, "Lineage")."""

from __future__ import annotations

from typing import Final

from shardraft.types import Index

NUMBERS_PER_SECOND: Final = 1 << 20
"""No shard gives out revisions as fast. At this rate they stay below 2**53, exact in JSON, until the year 2242."""
NUMBERS_GAP: Final = 1 << 40
"""More than can have been given out, unseen, behind the highest number that is known."""
SMALL_GAP: Final = 1000
"""The same for terms and replica numbers."""


def first_number(highest: int, wall_us: int) -> Index:
    """Where indexes and revisions of a new life begin; ``highest`` is known of the old, ``wall_us`` the time of day.

    The clock orders lives that know nothing of each other, like two from one backup. So a life begins ahead of the
    clock only where the clock cannot be right: every life of the next twelve days would begin below it.
    """
    by_clock = wall_us * NUMBERS_PER_SECOND // 1_000_000
    began_by_clock = highest >= NUMBERS_GAP
    if by_clock >= highest + (NUMBERS_PER_SECOND if began_by_clock else NUMBERS_GAP):
        return by_clock
    return highest + NUMBERS_GAP + by_clock % NUMBERS_GAP
