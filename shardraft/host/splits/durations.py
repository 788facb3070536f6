"""Measures how long a shard's transactions stay open, to tell slow transactions from stuck ones."""

from __future__ import annotations

from typing import Final

from shardraft.config import CLIENT_TIMEOUT_MS_MAX
from shardraft.kv.transactions.steps import TransactionId

DRAIN_US_MIN: Final = 1_000_000
"""A split always waits for a transaction that is younger than this."""
DRAIN_US_MAX: Final = 1000 * CLIENT_TIMEOUT_MS_MAX
"""The longest that a split delays new transactions. No client waits longer for a transaction."""
DURATION_MEMORY_US: Final = 120_000_000
"""After this time, the longest duration is replaced by that of the next transaction that finishes."""


class TransactionDurations:
    """The ages of the open transactions of one shard, and the longest duration of those that finished recently.

    No fixed limit suits every cluster: a transaction takes one commit per shard, and a commit takes a round trip. But a
    split must not wait for a transaction that lacks a quorum, because all new transactions of the shard wait meanwhile.
    """

    def __init__(self) -> None:
        self._ages_us: dict[TransactionId, int] = {}
        self._longest_us = 0
        self._longest_at_us = 0

    def observe(self, ages_us: dict[TransactionId, int], now_us: int) -> None:
        """Record the ages of all open transactions. Those that were open only at the previous call have finished."""
        for transaction, age_us in self._ages_us.items():
            is_outdated = now_us - self._longest_at_us >= DURATION_MEMORY_US
            if transaction not in ages_us and (is_outdated or age_us >= self._longest_us):
                self._longest_us, self._longest_at_us = age_us, now_us
        self._ages_us = ages_us

    @property
    def stuck_us(self) -> int:
        """The age at which a transaction counts as stuck."""
        return min(DRAIN_US_MAX, DRAIN_US_MIN + 2 * self._longest_us)

    @property
    def has_overdue(self) -> bool:
        """Whether a transaction has been open for much longer than the recently finished ones were."""
        return max(self._ages_us.values(), default=0) > self.stuck_us
