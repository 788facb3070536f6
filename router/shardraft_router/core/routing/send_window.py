"""Limits the large requests that are on their way to a host (docs/protocol/connections.md, "Pacing")."""

from __future__ import annotations

from collections import deque

from shardraft.requests.pacing import PACED_BYTES_MIN, WINDOW_BYTES_MIN, next_window


class SendWindow:
    """The large requests of one connection that are not known to have arrived.

    A reply to any request confirms all earlier ones. Unlike the kernel's count of unsent bytes, this also covers the
    buffers of proxies.
    """

    def __init__(self) -> None:
        self.size_bytes = WINDOW_BYTES_MIN
        self.used_bytes = 0
        self.needs_receipt = False
        """Whether no receipt has been requested since the last large request."""
        self._requests: deque[tuple[int, int, int, int]] = deque()
        """For each request: its id, its size, ``used_bytes`` once it was sent, and that time."""

    @property
    def is_full(self) -> bool:
        return self.used_bytes >= self.size_bytes

    def sent(self, request_id: int, size: int, now_us: int) -> None:
        if size >= PACED_BYTES_MIN:
            self.used_bytes += size
            self.needs_receipt = True
            self._requests.append((request_id, size, self.used_bytes, now_us))

    def confirm(self, request_id: int, arrived_us: int) -> None:
        """Release the requests up to ``request_id``, and adapt the window to the time that they took."""
        while self._requests and self._requests[0][0] <= request_id:
            _, size, queued_bytes, sent_us = self._requests.popleft()
            self.used_bytes -= size
            self.size_bytes = next_window(self.size_bytes, queued_bytes, arrived_us - sent_us)
