"""Spreads a merge over flushes, so that it ends before they need the spare run databases.

Applying entries waits for a slow flush, so no flush may be left with a large part of a merge. The *cost* of merging is
an estimate of its work, in bytes. It counts rows as well as bytes, because either can dominate.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, TypeAlias

from shardraft.storage.layout import INDEX_END
from shardraft.storage.state.runs import RUNS_MAX, Row

ROW_COST: Final = 1024
"""The cost of a row beyond its size. It dirties a page of the main tree, which it usually shares with a few others.

A flush merges about as much cost as it adds. A small flush merges more if the merge would otherwise end too late.
"""
INDEX_SHARE: Final = 4
"""The cost of a run includes 1 / ``INDEX_SHARE`` of the cost of its rows for the key index."""
READ_SHARE: Final = 16
"""Dropping a run counts as 1 / ``READ_SHARE`` of its cost towards a flush's share of the merging.

It reads the whole run, which takes seconds for all runs of a merge if they have left the page cache. Without a cost,
the write buffers would get no room meanwhile. The schedule omits this cost.
"""
RUNS_PER_FLUSH_MAX: Final = 2
"""A merge takes at most this many runs for each flush that can share it.

This matters after a restart, which begins a merge again and may leave few run databases free.
"""
SPARE_RUNS: Final = 2
"""The run databases that the schedule leaves free, for flushes that cannot wait for a merge.

A split needs up to two: for the flush that was already captured, and for the entries since. A restart needs one.
"""

Leaves: TypeAlias = Iterable[tuple[bytes | memoryview, bytes | memoryview]]
"""The (key, leaf) pairs of a run."""


def free_runs_beside(runs: int) -> int:
    """Return how many run databases are free beside this many ``runs``, without the spare ones."""
    return max(0, RUNS_MAX - SPARE_RUNS - runs)


class RunSize:
    """An upper bound on a run's ``cost_of_rows`` plus ``cost_of_index_entries``."""

    def __init__(self, leaves: Leaves = ()) -> None:
        self.cost = 0
        self.add(leaves)

    def add(self, leaves: Leaves) -> None:
        sizes = [(len(leaf), count_in(leaf)) for key, leaf in leaves if bytes(key) >= INDEX_END]
        cost = sum(size + ROW_COST * rows for size, rows in sizes)
        self.cost += cost + cost // INDEX_SHARE


def cost_of_rows(rows: Sequence[Row]) -> int:
    return ROW_COST * len(rows) + sum(map(len, chain.from_iterable(rows)))


def cost_of_index_entries(entries: int) -> int:
    """Return the cost of merging ``entries`` of the runs into the key index, even if they change no block.

    If the cost were higher than what ``RunSize`` includes for them, the merge would seem further along than it is. If
    it were much lower, the write buffers would get hardly any room while uncached blocks are read.
    """
    return entries * ROW_COST // INDEX_SHARE


def count_in(packed: bytes | memoryview) -> int:
    """Return the number of rows in a leaf, or of entries in a block. Both formats begin with it."""
    return int.from_bytes(packed[:4], "little")


class MergeSchedule:
    """The progress of one merge, whose runs have these ``costs`` and which at most ``flushes`` flushes can share."""

    def __init__(self, costs: Sequence[int], flushes: int) -> None:
        self.remaining = sum(costs)
        """An upper bound on the cost of the rest of the merge, because shadowed rows cost nothing."""
        self.share = 1 + self.remaining // max(1, min(len(costs), flushes))
        """The cost that one flush may have to merge."""

    def overdue(self, free_runs: int) -> int:
        """Return the cost that would remain after the flushes that fill the ``free_runs`` have merged a share each."""
        return self.remaining - free_runs * self.share

    def is_behind(self, free_runs: int) -> bool:
        """Returns whether the flushes that fill the ``free_runs`` could not end the merge with a share each."""
        return not free_runs or self.overdue(free_runs) > 0
