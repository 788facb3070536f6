"""The first index and revision of a shard after a forced recovery or a restore (docs/protocol.md, "Lineage")."""

from __future__ import annotations

from typing import Final

from shardraft.types import Index

NUMBERS_PER_SECOND: Final = 1 << 20
"""The rate at which the start of a recovery epoch grows with the clock. No shard assigns revisions this fast.

At this rate, revisions stay below 2**53, and so are exact in JSON, until the year 2242.
"""
NUMBERS_GAP: Final = 1 << 40
"""More indexes or revisions than lost hosts can have assigned beyond the highest that the survivors know."""
SMALL_GAP: Final = 1000
"""The margin by which a recovery skips terms, replica ids and map epochs, past any that only lost hosts knew."""


def first_number(highest: int, wall_us: int) -> Index:
    """Return the number from which a new recovery epoch counts its indexes and revisions.

    ``highest`` is the highest known index or revision of the old epoch, and ``wall_us`` is the Unix time.

    The number is normally derived from the clock, which also orders unrelated epochs, such as two restores of one
    backup. If that is not safely above ``highest``, the clock must be wrong, and the number is at least ``NUMBERS_GAP``
    above ``highest``. This is only a fallback, because clock-based epochs of the next twelve days would start below it.
    """
    by_clock = wall_us * NUMBERS_PER_SECOND // 1_000_000
    began_by_clock = highest >= NUMBERS_GAP
    if by_clock >= highest + (NUMBERS_PER_SECOND if began_by_clock else NUMBERS_GAP):
        return by_clock
    return highest + NUMBERS_GAP + by_clock % NUMBERS_GAP
