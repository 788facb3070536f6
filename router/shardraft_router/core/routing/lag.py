"""Tracks the learners whose answers show that they lag (docs/protocol/routing.md, "Spreading reads")."""

from __future__ import annotations

from typing import Final

from shardraft.types import NEVER_US, Index
from shardraft_router.core.routing.links import Link

CURRENT_AGE_US_MAX: Final = 3_000_000
"""A learner that proves this age is current. Stale reads refresh its proof only once a second.

A learner *lags* in a shard if its answer proves no such age, and has a lower index than the router has seen.
"""
RECHECK_US: Final = 5_000_000
RECHECK_READS: Final = 100
"""A lagging learner gets reads again after ``RECHECK_US`` and this many reads, so that few answers come from it."""


class _Lag:
    def __init__(self, index: Index, age_us: int, now_us: int, reads: int) -> None:
        self.index = index
        self.age_us = age_us
        self.recheck_us = now_us + RECHECK_US
        self.recheck_reads = reads + RECHECK_READS


class ShardLags:
    """The learners that lag in one shard. The fast path updates them without the mutex, so no update may raise."""

    def __init__(self) -> None:
        self.by_link: dict[Link, _Lag] = {}
        self.reads = 0
        """The reads of the shard that any replica has answered since this object was created."""

    def add(self, link: Link, index: Index, age_us: int | None, now_us: int) -> None:
        self.by_link[link] = _Lag(index, NEVER_US if age_us is None else age_us, now_us, self.reads)

    def keep_only(self, links: set[Link]) -> None:
        self.by_link = {link: lag for link, lag in self.by_link.copy().items() if link in links}

    def freshest(self, links: list[Link], rechecks: bool, now_us: int) -> list[Link]:
        """Return those of ``links`` that are current or, if all lag, at most twice as old as the freshest.

        If all lag, the one with the highest index is included too, because only its proof may be old.
        With ``rechecks``, the result includes the lagging learners that are due for a read.
        """
        lags = [self.by_link.get(link) for link in links]
        age_us_max = 2 * min([0 if lag is None else lag.age_us for lag in lags], default=0)
        index_max = -1 if None in lags else max([lag.index for lag in lags if lag is not None], default=-1)
        return [
            link
            for link, lag in zip(links, lags, strict=True)
            if lag is None
            or lag.age_us <= age_us_max
            or lag.index == index_max
            or (rechecks and self._is_due(lag, now_us))
        ]

    def _is_due(self, lag: _Lag, now_us: int) -> bool:
        return now_us >= lag.recheck_us and self.reads >= lag.recheck_reads
