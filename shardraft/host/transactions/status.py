"""The transaction fields of a host's status reply."""

from __future__ import annotations

from typing import Final

from shardraft.host.transactions.service import Transactions
from shardraft.requests.admin import StuckTransactions
from shardraft.types import ShardId

STUCK_US: Final = 5_000_000
"""A transaction is reported as stuck only after this time, so that an ordinary failover raises no alarm."""
STUCK_SYNCS: Final = 10
"""On slow disks, a transaction gets the time of this many syncs more. Each of its commits may wait for another."""


def stuck_transactions(transactions: Transactions, shard: ShardId, now_us: int) -> tuple[StuckTransactions, ...]:
    """Return the stuck transactions of a shard that this host leads, grouped by the shard that they wait for."""
    stuck_us = STUCK_US + transactions.allowance_us(shard, STUCK_SYNCS, now_us)
    ages_ms: dict[ShardId, list[int]] = {}
    for each in transactions.open_transactions(shard, now_us):
        if each.age_us > stuck_us:
            ages_ms.setdefault(each.waiting_for, []).append(each.age_us // 1000)
    return tuple([StuckTransactions(awaited, len(ages), max(ages)) for awaited, ages in sorted(ages_ms.items())])


def transaction_counters(transactions: Transactions) -> dict[str, int]:
    return {
        "transactions_committed_total": transactions.committed,
        "transactions_conflicted_total": transactions.conflicted,
        "transactions_aborted_total": transactions.aborted,
    }
