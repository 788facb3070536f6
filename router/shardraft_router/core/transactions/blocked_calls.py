"""Calls that a transaction blocks. They wait outside their lane's queue, so that they do not delay other keys."""

from __future__ import annotations

from typing import Final

from shardraft.errors import Overloaded, ShardraftError
from shardraft.requests.error_texts import Reason, has_reason
from shardraft.types import NEVER_US, ShardId
from shardraft_router.core.batches import FrozenBatch
from shardraft_router.core.exchange import Exchange, UnroutedCall, expire_calls

RETRY_US: Final = 50_000
PROBES_MAX: Final = 4
"""The number of blocked calls that a lane retries at a time. Retrying all would flood the host while a key is held."""


def is_key_held(error: ShardraftError | None) -> bool:
    return isinstance(error, Overloaded) and has_reason(error, Reason.KEY_HELD)


def _is_done(item: UnroutedCall) -> bool:
    return not item.is_live if isinstance(item, FrozenBatch) else item.done


def _has_succeeded(item: UnroutedCall) -> bool:
    call = item.calls[0] if isinstance(item, FrozenBatch) else item
    return call.done and call.error is None


class BlockedCalls:
    """The blocked calls of one lane, each with its last refusal.

    A few at a time are retried as probes, in rotation. Once a probe succeeds, all are retried.
    """

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self.waiting: dict[UnroutedCall, ShardraftError] = {}
        self._probes: dict[UnroutedCall, ShardraftError] = {}
        self._retry_us = 0

    def add(self, item: UnroutedCall, cause: ShardraftError, now_us: int) -> None:
        if not self.waiting:
            self._retry_us = now_us + RETRY_US
        self._probes.pop(item, None)
        self.waiting[item] = cause
        self._exchange.wake_at(self._retry_us)

    def take_due(self, now_us: int) -> list[UnroutedCall]:
        """Return the blocked calls and batches to retry now.

        If there are at most ``PROBES_MAX``, the lane should send each in its own request, as a probe. If there are
        more, a probe has succeeded, and the lane may coalesce them.
        """
        if any(_has_succeeded(probe) for probe in self._probes):
            return self.take_all()
        due: list[UnroutedCall] = []
        if now_us >= self._retry_us:
            self._retry_us = now_us + RETRY_US
            self.sweep()
            due = list(self.waiting)[: PROBES_MAX - len(self._probes)]
            for item in due:
                self._probes[item] = self.waiting.pop(item)
        self._exchange.wake_at(self._retry_us)
        return due

    def take_all(self) -> list[UnroutedCall]:
        items = list(self.waiting)
        self.waiting, self._probes = {}, {}
        return items

    def cause_of(self, probe: UnroutedCall) -> ShardraftError | None:
        return self._probes.get(probe)

    def expire(self, now_us: int, shard: ShardId) -> int:
        """Fail the calls whose deadline has passed, and return the next deadline.

        The lane expires frozen batches itself.
        """
        earliest = NEVER_US
        for item, cause in self.waiting.items():
            if not isinstance(item, FrozenBatch):
                earliest = min(earliest, expire_calls([item], now_us, shard, cause, self._exchange))
        return earliest

    def sweep(self) -> None:
        """Remove finished calls. Frozen batches stay, because their lane must still settle them."""
        self._probes = {item: cause for item, cause in self._probes.items() if not _is_done(item)}
        self.waiting = {
            item: cause for item, cause in self.waiting.items() if isinstance(item, FrozenBatch) or not item.done
        }
