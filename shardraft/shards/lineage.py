"""The first index and revision of a shard after a forced recovery or a restore.

See docs/protocol/recovery.md, "Lineage".
"""

from __future__ import annotations

from typing import Final

from shardraft.types import Index

NUMBERS_PER_SECOND: Final = 1 << 20
"""The factor that converts Unix time in seconds into the first index and revision after a recovery or restore.

No shard assigns this many revisions per second. At this rate, revisions stay below 2**53, and so are exact in JSON,
until the year 2242.
"""
NUMBERS_GAP: Final = 1 << 40
"""The margin by which a recovery skips past the highest known index or revision, if it cannot rely on the clock.

It is more than the lost hosts can have assigned without the surviving hosts' knowledge.
"""
SMALL_GAP: Final = 1000
"""The margin by which a recovery advances terms, replica ids and map epochs, to avoid values that lost hosts used."""


def first_number(highest: int, wall_us: int) -> Index:
    """Return the first index and revision of a shard after a forced recovery or a restore (a new *recovery epoch*).

    ``highest`` is the highest known index or revision of the old epoch, and ``wall_us`` is the Unix time.

    The number is normally derived from the clock, which also orders unrelated epochs, such as two restores of one
    backup. If the clock's number is not safely above ``highest``, the clock must be wrong, and the result is at least
    ``NUMBERS_GAP`` above ``highest`` instead. That is only a fallback, because an epoch that is derived from the clock
    in the next twelve days would start below such a result.
    """
    by_clock = wall_us * NUMBERS_PER_SECOND // 1_000_000
    began_by_clock = highest >= NUMBERS_GAP
    if by_clock >= highest + (NUMBERS_PER_SECOND if began_by_clock else NUMBERS_GAP):
        return by_clock
    return highest + NUMBERS_GAP + by_clock % NUMBERS_GAP
