"""Tracks how long sent bytes wait in a connection's send buffer, to distinguish a slow link from a silent peer.

A socket accepts megabytes at once, and the peer cannot reply to a request that it has not received. Only the kernel
knows how many bytes are still in the buffer, so the caller must poll it.
"""

from __future__ import annotations

from collections import deque


class SendQueue:
    """The bytes that were sent on one connection but not yet transmitted, as of the last call of ``poll``.

    Each poll is compared with the previous one. A delay is reported only while the queue drains, because a stalled
    queue does not show that the peer is alive.
    """

    __slots__ = ("_polled_us", "_sent", "_sent_us", "_transmitted", "_unsent_since_us")

    def __init__(self) -> None:
        self._sent = 0
        """The total number of bytes sent."""
        self._sent_us: deque[tuple[int, int]] = deque()
        """For each send that was not fully transmitted at the last poll: its end offset in the stream, and its time."""
        self._transmitted = 0
        """The total number of bytes that had been transmitted at the last poll."""
        self._polled_us = 0
        self._unsent_since_us: int | None = None
        """The time of the oldest send that was not fully transmitted at the last poll; None if there was none."""

    @property
    def has_backlog(self) -> bool:
        """Whether any bytes were still waiting at the last poll."""
        return self._unsent_since_us is not None

    def sent(self, size: int, now_us: int) -> None:
        """Record that ``size`` more bytes were sent, whether or not the socket has accepted them yet."""
        self._sent += size
        self._sent_us.append((self._sent, now_us))

    def poll(self, unsent: int, now_us: int) -> tuple[int, int] | None:
        """Record that ``unsent`` bytes are still waiting to be transmitted.

        Returns ``(since_us, until_us)`` if the data sent from ``since_us`` on was still waiting at ``until_us``, the
        time of the previous poll. Returns None if nothing was waiting then, or nothing has been transmitted since.
        """
        since_us, until_us = self._unsent_since_us, self._polled_us
        is_draining = self._sent - unsent > self._transmitted
        if is_draining:
            self._transmitted = self._sent - unsent
            while self._sent_us and self._sent_us[0][0] <= self._transmitted:
                self._sent_us.popleft()
        self._polled_us = now_us
        self._unsent_since_us = self._sent_us[0][1] if self._sent_us else None
        return (since_us, until_us) if is_draining and since_us is not None else None
