"""Finds the holds that block a read, and limits how long any request waits for a held key."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded
from shardraft.kv.transactions.table import Hold, TransactionTable
from shardraft.requests import Consistency, ReadRequest, ScanRequest
from shardraft.requests.error_texts import KEY_HELD, Reason, with_reason
from shardraft.shards.keyspace import SLOT_BYTES, KeyRange
from shardraft.types import Index, ShardId

HOLD_WAIT_US_MAX: Final = 1_000_000
"""No read or plain write waits for a hold that is older than this.

The limit applies to the hold's age, not to the wait. So a request keeps its position in a queue that is moving, but is
refused immediately behind a stuck transaction.
"""
HELD_RETRY_MS: Final = 100


def key_held_error(shard: ShardId, hold: Hold) -> Overloaded:
    text = f"{KEY_HELD} that shard {hold.transaction[0]} coordinates: see `shardraft health`"
    return with_reason(Reason.KEY_HELD, Overloaded(text, retry_after_ms=HELD_RETRY_MS, shard=shard))


def is_linearizable(request: ReadRequest | ScanRequest) -> bool:
    """Returns whether ``request`` is linearizable, and so must wait for exclusive holds.

    Other reads may return the old value of a held key, because the transaction has not been acknowledged yet.
    """
    is_bounded_by_zero = request.consistency is Consistency.BOUNDED and not request.age_us_max
    return request.consistency is Consistency.LINEARIZABLE or is_bounded_by_zero


def blocker_of_get(table: TransactionTable, request: ReadRequest, index: Index) -> Hold | None:
    """Return an exclusive hold on one of the requested keys that was taken at or before ``index``, or None."""
    hold = table.blocker(dict.fromkeys(request.keys, False))
    return hold if hold is not None and hold.index <= index else None


def blocker_of_scan(table: TransactionTable, request: ScanRequest, end: bytes, index: Index) -> Hold | None:
    """Return an exclusive hold, taken at or before ``index``, in the scanned page that stops before ``end``, or None.

    The held key need not exist yet.
    """
    covered, within = KeyRange(request.start, end), request.within
    for hold in table.holds.values():
        if hold.index > index:
            break
        for key, is_exclusive in hold.keys.items():
            if is_exclusive and covered.holds(key) and (within is None or within.holds(key[SLOT_BYTES:])):
                return hold
    return None
