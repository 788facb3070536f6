"""The memory budgets that all replicas of a host share (docs/reference/limits.md, "Memory")."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from shardraft.host.context import HostContext

_CHECKS_PER_BUDGET: Final = 16
"""The budgets are checked each time that 1/16 of the smaller one has been allocated, so they are exceeded by little."""


def even_share(sizes: Iterable[int], total_max: int) -> int | None:
    """Return the limit per item at which ``sizes`` total at most ``total_max``, or None if they do already.

    The largest items shrink first: small items keep their size, and the remainder is shared evenly.
    """
    left, ascending = total_max, sorted(sizes)
    for position, size in enumerate(ascending):
        share = left // (len(ascending) - position)
        if size > share:
            return share
        left -= size
    return None


class MemoryBudgets:
    """Shrinks the log caches and the change histories of a host's replicas when together they exceed their budgets.

    A budget is not divided in advance, so one busy shard can use the memory that a thousand idle ones do not need.
    """

    def __init__(self, context: HostContext) -> None:
        self._replicas = context.replicas
        self._meter = context.meter
        self._cache_bytes_max = context.config.limits.host_log_cache_bytes_max
        self._history_bytes_max = context.config.limits.host_history_bytes_max
        self._check_bytes = min(self._cache_bytes_max, self._history_bytes_max) // _CHECKS_PER_BUDGET

    def turn(self) -> None:
        if self._meter.allocated_bytes <= self._check_bytes:
            return
        self._meter.allocated_bytes = 0
        replicas = self._replicas.values()
        share = even_share([replica.log.cache_memory_bytes for replica in replicas], self._cache_bytes_max)
        if share is not None:
            for replica in replicas:
                replica.log.shrink_cache(share)
        share = even_share([replica.history.annotations_bytes for replica in replicas], self._history_bytes_max)
        if share is not None:
            for replica in replicas:
                replica.history.shrink(share)
