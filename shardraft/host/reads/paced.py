"""The reads that wait for room in the window of their connection (docs/protocol/connections.md, "Pacing")."""

from __future__ import annotations

from heapq import heappop, heappush
from typing import Final, TypeAlias

from shardraft.host.replica import Replica
from shardraft.host.serving.pending import Pending, PendingRequests, SharedRead
from shardraft.host.serving.reply_pacing import slow_link_error
from shardraft.types import NEVER_US

WINDOW_WAIT_US_MAX: Final = 2_000_000
"""A read is refused after waiting for this long.

A router takes a request for lost once it is overtaken by ``unanswered_ms_max``, and would then discard its reply.
"""
WAITING_READS_MAX: Final = 1024
"""Further reads of one connection are refused, so that they cannot exhaust ``requests_in_flight_max``."""
RESUMED_READS_MAX: Final = 64
"""The reads of one connection that are resumed per turn. The first of them may fill the window again."""

Reader: TypeAlias = Replica | SharedRead


class PacedReads:
    """One queue per connection, in the order of arrival."""

    def __init__(self, pending: PendingRequests) -> None:
        self._pending = pending
        self._pacing = pending.pacing
        self.queues: dict[int, list[tuple[int, Pending, Reader]]] = {}
        """Heaps by the requests' serial numbers. None of them is empty."""

    def defer(self, pending: Pending, reader: Reader) -> bool:
        """Return False if a read may run now. Queue or refuse it if its window is full or an earlier read waits."""
        queue = self.queues.get(pending.connection) if self.queues else None
        if not self._pacing.is_full(pending.connection) and (queue is None or pending.serial < queue[0][0]):
            return False
        if queue is not None and len(queue) >= WAITING_READS_MAX:
            self._pending.fail(pending, slow_link_error())
        else:
            heappush(self.queues.setdefault(pending.connection, []), (pending.serial, pending, reader))
        return True

    @property
    def deadline_us(self) -> int:
        """When ``resume`` must be called, even if no window opens."""
        due_us = NEVER_US
        for connection, queue in self.queues.items():
            if not self._pacing.is_full(connection):
                return 0
            due_us = min(due_us, queue[0][1].arrived_us + WINDOW_WAIT_US_MAX)
        return due_us

    def resume(self, now_us: int) -> list[tuple[Pending, Reader]]:
        """Remove and return the oldest reads of each connection with room, and refuse the overdue reads of others."""
        resumed: list[tuple[Pending, Reader]] = []
        for connection, queue in list(self.queues.items()):
            if self._pacing.is_full(connection):
                while queue and queue[0][1].arrived_us + WINDOW_WAIT_US_MAX <= now_us:
                    self._pending.fail(heappop(queue)[1], slow_link_error())
            else:
                # A turn answers reads of one shard first, so they would take the room of an earlier shared read.
                is_shared, end = isinstance(queue[0][2], SharedRead), len(resumed) + RESUMED_READS_MAX
                while queue and len(resumed) < end and isinstance(queue[0][2], SharedRead) == is_shared:
                    _, pending, reader = heappop(queue)
                    resumed.append((pending, reader))
            if not queue:
                del self.queues[connection]
        return resumed

    def connection_closed(self, connection: int) -> None:
        for _, pending, _ in self.queues.pop(connection, []):
            self._pending.drop(pending)
