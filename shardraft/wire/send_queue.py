"""When what was sent on a connection has left, so that a slow link is told from a silent one.

A socket takes megabytes at once, and the other side cannot answer what it has not got. Only the kernel knows how much
is still on its way, and only when it is asked.
"""

from __future__ import annotations

from collections import deque


class SendQueue:
    """What was sent on one connection and has not left, as far as one looks.

    Each look compares with the one before. A queue that does not move is no sign of life, so it is told of nothing.
    """

    __slots__ = ("_left", "_looked_us", "_sent", "_sent_us", "_unsent_since_us")

    def __init__(self) -> None:
        self._sent = 0
        self._sent_us: deque[tuple[int, int]] = deque()
        """When what ends at which byte was sent; what has left is forgotten at the next look."""
        self._left = 0
        self._looked_us = 0
        self._unsent_since_us: int | None = None

    def sent(self, size: int, now_us: int) -> None:
        """So many bytes more were sent, whether the socket took them at once or not."""
        self._sent += size
        self._sent_us.append((self._sent, now_us))

    def look(self, unsent: int, now_us: int) -> tuple[int, int] | None:
        """``unsent`` bytes have not left. Returns (since, until) when what was sent from ``since`` on left later than
        ``until`` or not yet, while something did leave.
        """
        since_us, until_us = self._unsent_since_us, self._looked_us
        moves = self._sent - unsent > self._left
        if moves:
            self._left = self._sent - unsent
            while self._sent_us and self._sent_us[0][0] <= self._left:
                self._sent_us.popleft()
        self._looked_us = now_us
        self._unsent_since_us = self._sent_us[0][1] if self._sent_us else None
        return (since_us, until_us) if moves and since_us is not None else None
