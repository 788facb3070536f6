"""Compresses a connection's outgoing frames in short steps between the turns of the main loop.

One turn can send megabytes to each child. Compressing them in ``send`` would delay heartbeats and clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import attrs
import trio

from shardraft.transport.flow import Flow
from shardraft.wire.compression import BLOCK_PLAIN_BYTES_MAX, BlockEncoder

ROUND_BYTES_MAX: Final = BLOCK_PLAIN_BYTES_MAX
"""The plain bytes that all connections together compress in one round, which takes a few milliseconds."""


@attrs.define
class _Round:
    connections: int = 0


class CompressionPacer:
    """Divides ``ROUND_BYTES_MAX`` among the connections that have data, in each pass of the event loop.

    Each of them sends a block in every round, so no child takes a parent with many children for silent.
    """

    def __init__(self) -> None:
        self._next_round = _Round()

    async def wait_for_round(self) -> int:
        """Let the other tasks run, and return how many bytes the caller may then compress."""
        joined = self._next_round
        joined.connections += 1
        await trio.lowlevel.checkpoint()
        if self._next_round is joined:
            self._next_round = _Round()
        return max(1, ROUND_BYTES_MAX // joined.connections)


class CompressionQueue:
    """The frames of ``flow`` that wait for compression. They count against the limit of its outbox.

    ``on_queued`` wakes the connection's writer, which calls ``write_block``.
    """

    def __init__(self, flow: Flow, pacer: CompressionPacer, on_queued: Callable[[], object]) -> None:
        self._flow = flow
        self._pacer = pacer
        self._on_queued = on_queued
        self._encoder = BlockEncoder()
        self._queued: deque[memoryview] = deque()
        self.queued_bytes = 0

    def send(self, data: bytes) -> bool:
        """Queue complete frames, under the rules of ``Flow.send``."""
        if not self._flow.accepts(self.queued_bytes + len(data)):
            return False
        self._queued.append(memoryview(data))
        self.queued_bytes += len(data)
        self._on_queued()
        return True

    async def write_block(self) -> None:
        """Compress the oldest queued bytes in the next round, and pass them to the flow."""
        allowed_bytes = await self._pacer.wait_for_round()
        self._flow.write(self._encoder.encode(self._take(allowed_bytes)))

    def _take(self, size: int) -> bytes:
        pieces = []
        while size and self._queued:
            piece = self._queued.popleft()
            if len(piece) > size:
                self._queued.appendleft(piece[size:])
                piece = piece[:size]
            pieces.append(piece)
            size -= len(piece)
            self.queued_bytes -= len(piece)
        return b"".join(pieces)
