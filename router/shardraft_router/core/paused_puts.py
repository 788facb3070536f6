"""Puts that wait for a shard to regain space. They wait outside their lane's queues, so that other writes pass."""

from __future__ import annotations

from shardraft.errors import Overloaded, ShardraftError
from shardraft_router.core.batches import FrozenBatch, PendingWrite, needs_space
from shardraft_router.core.routing.route import LONG_WAIT_MS


def may_lack_space(error: BaseException | None) -> bool:
    """Return whether ``error`` may be a refusal for disk space or quota. Hosts mark those only by a long delay."""
    return isinstance(error, Overloaded) and error.retry_after_ms >= LONG_WAIT_MS


class PausedPuts:
    """The writes of one lane that need space, from a refusal until its retry delay has passed."""

    def __init__(self) -> None:
        self.until_us = 0
        """The end of the pause; 0 if there is none, and then ``calls`` and ``batches`` are empty."""
        self.calls: list[PendingWrite] = []
        self._refused_count = 0
        """How many of ``calls`` were sent before. They come first, in the order of their refusals."""
        self.batches: list[FrozenBatch] = []
        """The batches that must keep their sequence numbers, because they may have been applied."""
        self._cause: ShardraftError | None = None
        self.cause_until_us = 0

    def begin(self, refusal: Overloaded, from_us: int) -> None:
        if not self.until_us:
            self._refused_count = 0
        self.until_us = max(self.until_us, from_us + 1000 * refusal.retry_after_ms)
        self._cause, self.cause_until_us = refusal, self.until_us + 1000 * refusal.retry_after_ms

    def cause(self, now_us: int) -> ShardraftError | None:
        """Return the refusal that explains a timeout during the pause, or during the retry that follows it."""
        return self._cause if now_us < self.cause_until_us else None

    def take_from(self, queue: list[PendingWrite], were_sent: bool = False) -> None:
        """Move the calls that need space from ``queue`` to ``calls``."""
        puts = [call for call in queue if needs_space(call)]
        queue[:] = [call for call in queue if not needs_space(call)]
        if were_sent:
            self.calls[self._refused_count : self._refused_count] = puts
            self._refused_count += len(puts)
        else:
            self.calls += puts

    def sweep(self) -> None:
        self._refused_count = len([call for call in self.calls[: self._refused_count] if not call.done])
        self.calls = [call for call in self.calls if not call.done]
