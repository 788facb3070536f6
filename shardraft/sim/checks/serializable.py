"""Checks a history of transactions for strict serializability, by looking for a cycle of dependencies.

The order of each key's versions is known, so no search is needed (Adya, "Weak Consistency", 1999). A transaction comes
after the writers of the versions that it read or replaced, before the writers that replaced what it read, and after
every transaction that ended before it began.
"""

from __future__ import annotations

from collections.abc import Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Final

import attrs

_REAL_TIME: Final = "real time"


@attrs.frozen(slots=True)
class Transaction:
    """A committed transaction, or a single read or write.

    ``began`` and ``ended`` are positions in time; equal positions are concurrent. The versions of each key are numbered
    from 1, and version 0 is its initial absence. ``reads`` lists, in ascending order, the versions that a read may have
    seen. There can be several, because all deletions of a key look alike.
    """

    name: str
    began: int
    ended: int
    reads: dict[bytes, list[int]]
    writes: dict[bytes, int]


def find_cycle(history: Sequence[Transaction]) -> str | None:
    """Describe a cycle of dependencies, or return None if there is none."""
    graph = _Graph(history)
    try:
        while graph.narrow_reads():
            pass
    except CycleError as error:
        return graph.describe(error.args[1][0])
    return None


class _Graph:
    """The dependency graph of a history.

    The first nodes are the transactions, numbered by their index in the history. The remaining nodes are points in
    time, which express real-time order.
    """

    def __init__(self, history: Sequence[Transaction]) -> None:
        self._history = history
        self._predecessors: dict[int, dict[int, str]] = {node: {} for node in range(len(history))}
        self._writers = {version: node for node, each in enumerate(history) for version in each.writes.items()}
        self._ambiguous: list[tuple[int, bytes, list[int]]] = []
        for node, transaction in enumerate(history):
            for key, version in transaction.writes.items():
                self._add(self._writers.get((key, version - 1)), node, f"write-write {key!r}")
            for key, versions in transaction.reads.items():
                self._add(self._writers.get((key, versions[0])), node, f"write-read {key!r}")
                self._add(node, self._writers.get((key, versions[-1] + 1)), f"read-write {key!r}")
                if len(versions) > 1:
                    self._ambiguous.append((node, key, list(versions)))
        self._add_real_time()

    def _add(self, earlier: int | None, later: int | None, reason: str) -> None:
        if earlier is not None and later is not None and earlier != later:
            self._predecessors.setdefault(later, {}).setdefault(earlier, reason)

    def _add_real_time(self) -> None:
        """Add real-time order as a chain of time points, which takes O(n) edges instead of O(n^2) between
        transactions.
        """
        events = [(each.began, False, node) for node, each in enumerate(self._history)]
        events += [(each.ended, True, node) for node, each in enumerate(self._history)]
        point = len(self._history)
        self._predecessors[point] = {}
        for _, is_end, node in sorted(events):
            if is_end:
                point += 1
                self._predecessors[point] = {node: _REAL_TIME, point - 1: _REAL_TIME}
            else:
                self._add(point, node, _REAL_TIME)

    def narrow_reads(self) -> bool:
        """For each read that may have seen several versions of a key, rule out the versions that were overwritten
        before the reading transaction.

        Returns whether any version was ruled out. Raises ``CycleError`` if the graph has a cycle.
        """
        ancestors: dict[int, int] = {}  # For each node, a bit set of the transactions at or before it.
        for node in TopologicalSorter(self._predecessors).static_order():
            bits = 1 << node if node < len(self._history) else 0
            for earlier in self._predecessors[node]:
                bits |= ancestors[earlier]
            ancestors[node] = bits
        changed = False
        for node, key, versions in self._ambiguous:
            while len(versions) > 1 and ancestors[node] >> self._writers[key, versions[0] + 1] & 1:
                del versions[0]
                changed = True
            self._add(self._writers.get((key, versions[0])), node, f"write-read {key!r}")
        return changed

    def describe(self, start: int) -> str:
        """Describe the shortest cycle through ``start``."""
        successors: dict[int, int] = {}
        queue = [start]
        for node in queue:
            for earlier in self._predecessors[node]:
                if earlier not in successors:
                    successors[earlier] = node
                    queue.append(earlier)
        cycle = [start, successors[start]]
        while cycle[-1] != start:
            cycle.append(successors[cycle[-1]])
        edges = [(earlier, later) for earlier, later in pairwise(cycle) if earlier < len(self._history)]
        steps = [
            f"{self._history[earlier].name} -[{self._predecessors[later][earlier]}]-> " for earlier, later in edges
        ]
        return "".join(steps) + self._history[edges[0][0]].name
