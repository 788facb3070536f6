"""Delays a shard's expiry for renewals that wait for a disk (docs/protocol/writes.md, "Uncached keys")."""

from __future__ import annotations

from typing import Final, TypeAlias

from shardraft.host.serving.pending import Pending
from shardraft.kv.expiries import NEVER_MS
from shardraft.types import SessionId, ShardId

DELAY_INTERVAL_US: Final = 250_000
"""The interval at which a waiting transaction repeats its request for a delay."""
DELAY_US_MAX: Final = 2_000_000
"""A delay ends this long after its last request or log entry. That leaves time for an election and a retry."""
DELAYING_OPERATIONS_MIN: Final = 32
"""A smaller transaction requests no delay, because the store takes so few keys for cached."""

BatchId: TypeAlias = tuple[SessionId, int]
"""The session and sequence number of a transaction's batch."""


class Renewal:
    """A large transaction that renews TTLs, at its coordinator. Any of its shards may have to wait for a disk.

    It delays expiry until it has a result, because a change of leader can make it release its holds and begin again.
    """

    def __init__(self, keys: list[bytes], cutoff_ms: int) -> None:
        self.attempts: list[Pending] = []
        self.keys = keys
        self.cutoff_ms = cutoff_ms
        self.shards: list[ShardId] = []
        """The shards that were last asked for a delay."""
        self.epoch = -1
        """The epoch of the shard map by which ``shards`` was found."""
        self.next_request_us = 0


class ExpiryDelays:
    """The transactions that will renew keys of one shard, and have no result yet. All times are the log's."""

    def __init__(self) -> None:
        self._delays: dict[BatchId, tuple[int, int]] = {}
        """When each transaction arrived, in milliseconds, and when its delay ends. The earliest end is first."""
        self._inherited_ms = NEVER_MS
        self._inherited_until_us = 0

    def inherit(self, cutoff_ms: int, time_us: int) -> None:
        """Keep the cutoff that another leader, or the parent of a split, used at ``time_us``."""
        self._inherited_ms, self._inherited_until_us = cutoff_ms, time_us + DELAY_US_MAX

    def inherited_ms(self, time_us: int) -> int:
        """Return the inherited cutoff, or ``NEVER_MS``."""
        return self._inherited_ms if time_us < self._inherited_until_us else NEVER_MS

    def add(self, batch: BatchId, waited_us: int, time_us: int) -> None:
        """Spare the keys that were not due yet when the transaction arrived, ``waited_us`` ago."""
        self._end_old(time_us)
        # A new coordinator may not know how long the transaction has waited for its predecessor.
        earlier_ms = self._delays.pop(batch, (self.inherited_ms(time_us), 0))[0]
        self._delays[batch] = min(earlier_ms, max(0, time_us - waited_us) // 1000), time_us + DELAY_US_MAX

    def end(self, batch: BatchId) -> None:
        self._delays.pop(batch, None)

    def _end_old(self, time_us: int) -> None:
        while self._delays and self._delays[oldest := next(iter(self._delays))][1] <= time_us:
            del self._delays[oldest]

    def cutoff_ms(self, time_us: int) -> int:
        """Return the time after which the transactions let no key expire yet, or ``NEVER_MS``."""
        self._end_old(time_us)
        return min(self._delays.values())[0] if self._delays else NEVER_MS
