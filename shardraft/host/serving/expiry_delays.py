"""Delays a shard's expiry for transactions that wait for a disk (docs/protocol/writes.md, "Uncached keys")."""

from __future__ import annotations

from typing import Final

from shardraft.kv.expiries import NEVER_MS

DELAY_INTERVAL_US: Final = 250_000
"""The interval at which a waiting transaction repeats its request for a delay."""
DELAY_INTERVALS: Final = 5
"""A request is forgotten this many intervals later, by which time its transaction normally holds the keys."""


class ExpiryDelays:
    """The recent requests to spare keys that a transaction will renew. All times are the log's."""

    def __init__(self) -> None:
        self._cutoffs_ms: dict[tuple[int, bool], int] = {}
        """The earliest requested cutoff, by the interval of its request and by whether another shard sent that."""

    def add(self, waited_us: int, time_us: int, is_remote: bool) -> None:
        """Spare the keys that were not due yet when a transaction arrived, ``waited_us`` ago."""
        interval = time_us // DELAY_INTERVAL_US
        self._cutoffs_ms = {name: ms for name, ms in self._cutoffs_ms.items() if interval - name[0] < DELAY_INTERVALS}
        earlier_ms = self._cutoffs_ms.get((interval, is_remote), NEVER_MS)
        self._cutoffs_ms[interval, is_remote] = min(earlier_ms, max(0, time_us - waited_us) // 1000)

    def cutoff_ms(self, time_us: int, is_remote_only: bool = False) -> int:
        """Return the time after which no key may expire yet, or ``NEVER_MS``."""
        cutoff_ms = NEVER_MS
        for (interval, is_remote), requested_ms in self._cutoffs_ms.items():
            if time_us // DELAY_INTERVAL_US - interval < DELAY_INTERVALS and (is_remote or not is_remote_only):
                cutoff_ms = min(cutoff_ms, requested_ms)
        return cutoff_ms

    def arrived_ms(self, time_us: int) -> int:
        """Return the earliest time at which the transaction of a new part can have begun to wait at its coordinator.

        This shard's own requests do not count. Otherwise overlapping parts could pass one cutoff on forever.
        """
        return min(time_us // 1000, self.cutoff_ms(time_us, is_remote_only=True))
