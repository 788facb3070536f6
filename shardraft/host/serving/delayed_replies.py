"""Slows bulk loaders before the write buffers are full, by delaying the replies to their writes.

Full buffers stop a host from applying entries, and then every call waits (``disk.flushing``). A router has only a few
batches in flight, so late replies slow it, and the remaining room serves the other clients. The writes themselves are
applied as usual: to the protocol, a delay is the same as a slow network.

The metric ``write_replies_delayed_total`` counts these replies; the hosts' latency metrics exclude the delays.

A delay ends when the buffers have room, and at the latest after 1.25 s or a quarter of the call's remaining timeout. A
batch is not delayed if it renews a TTL, or sets one below 30 s.
"""

from __future__ import annotations

import heapq
from typing import Final

from shardraft.config import Limits
from shardraft.host.outbox import Outbox
from shardraft.host.serving.overload import wait_us_max
from shardraft.kv.commands import KEEP, PUT_EXPIRING, Batch, ttl_in
from shardraft.requests import WriteReply, WriteRequest
from shardraft.types import NEVER_US

LARGE_WRITE_BYTES: Final = 8 << 10
"""The size of the smallest write whose reply may be delayed."""
LARGE_WRITES_PER_BUFFER: Final = 32
"""With a tiny ``write_buffer_bytes_max``, a write is also large if this many of its size fill a buffer."""
DELAY_US_MAX: Final = 1_250_000
"""Counted from the request's arrival. It is short, so that a delay does not look like a failed host."""
DELAYED_TTL_MS_MIN: Final = 30_000
"""A put with a shorter TTL may be a claim or a heartbeat, whose writer needs the reply to renew it in time."""
DELAYED_OPERATIONS_MAX: Final = 1 << 19
"""Bounds the memory of the delayed replies, which have a result for each operation. Further replies are not delayed."""
REPLY_OPERATIONS: Final = 64
"""The fixed cost of a reply, as a number of operations."""


class DelayedReplies:
    """The replies to large writes that were applied while the write buffers were nearly full."""

    def __init__(self, limits: Limits, outbox: Outbox) -> None:
        self.is_delaying = False
        self.deadline_us = NEVER_US
        """When ``update`` must next be called."""
        self._outbox = outbox
        self._large_bytes = min(LARGE_WRITE_BYTES, limits.write_buffer_bytes_max // LARGE_WRITES_PER_BUFFER)
        self._replies: list[tuple[int, int, int, WriteReply]] = []
        """A heap of (latest time to send, serial number, connection, reply)."""
        self._operations = 0
        self._is_stopping = False

    def delay(self, connection: int, request: WriteRequest, batch: Batch, reply: WriteReply, arrived_us: int) -> bool:
        """Keep ``reply`` if it should wait, and return whether it does. Call this only while ``is_delaying``."""
        operations = self._operations + _operations_of(reply)
        if len(request.payload) < self._large_bytes or operations > DELAYED_OPERATIONS_MAX or _keeps_alive(batch):
            return False
        counters, due_us = self._outbox.counters, arrived_us + min(wait_us_max(request.timeout_ms), DELAY_US_MAX)
        counters.delayed_replies += 1
        heapq.heappush(self._replies, (due_us, counters.delayed_replies, connection, reply))
        self._operations, self.deadline_us = operations, min(self.deadline_us, due_us)
        return True

    def update(self, are_buffers_nearly_full: bool, now_us: int) -> None:
        """Send the replies that are due, or all of them if the buffers have room."""
        self.is_delaying = are_buffers_nearly_full and not self._is_stopping
        replies = self._replies
        while replies and (now_us >= self.deadline_us or not self.is_delaying):
            _, _, connection, reply = heapq.heappop(replies)
            self._operations -= _operations_of(reply)
            self._outbox.reply(connection, reply)
            self.deadline_us = replies[0][0] if replies else NEVER_US

    def stop(self) -> None:
        """End all delays from the next turn on, so that a stopping host leaves no client with an unknown outcome."""
        self._is_stopping = True


def _operations_of(reply: WriteReply) -> int:
    return REPLY_OPERATIONS + len(reply.result.outcomes)


def _keeps_alive(batch: Batch) -> bool:
    """Return whether ``batch`` renews a TTL, or sets a short one. A ``KEEP`` without a TTL is only a condition."""
    kinds, values = batch.kinds, batch.values
    if KEEP not in kinds and PUT_EXPIRING not in kinds:
        return False
    for index in range(len(kinds)):
        if kinds[index] == KEEP and values[index]:
            return True
        if kinds[index] == PUT_EXPIRING and 0 < ttl_in(values[index]) < DELAYED_TTL_MS_MIN:
            return True
    return False
