"""How many bytes of large requests or replies may be queued on a connection (docs/protocol/connections.md, "Pacing").

A connection delivers in order, so a renewal or its reply waits for all bytes ahead of it. A *window* limits those bytes
to what the link transmits in ``QUEUE_US_MAX``.
"""

from __future__ import annotations

from typing import Final

QUEUE_US_MAX: Final = 500_000
WINDOW_BYTES_MIN: Final = 512 << 10
"""The smallest window, which is also that of a new connection."""
WINDOW_BYTES_MAX: Final = 8 << 20
"""The largest window. It exceeds the kernel's buffers, so it does not limit a fast link."""
PACED_BYTES_MIN: Final = 2 << 10
"""A smaller request or reply does not count against a window."""


def next_window(window_bytes: int, sent_bytes: int, took_us: int) -> int:
    """Return the window after the link has transmitted ``sent_bytes`` in ``took_us``.

    The window at most doubles per round.
    """
    fitting_bytes = sent_bytes * QUEUE_US_MAX // max(took_us, 1)
    if took_us > QUEUE_US_MAX:
        return max(WINDOW_BYTES_MIN, min(window_bytes, fitting_bytes))
    # Grow gradually, because buffers on the path accept the first bytes faster than the link transmits them.
    return max(window_bytes, min(fitting_bytes, 2 * sent_bytes, WINDOW_BYTES_MAX))


class ReplyWindow:
    """The window of a host's connection to a client. The transport updates it, and the host obeys it."""

    def __init__(self, outbox_bytes_max: int) -> None:
        # The last reply may exceed the window, and must still fit into the outbox.
        self._bytes_max = outbox_bytes_max // 4
        self.size_bytes = min(WINDOW_BYTES_MIN, self._bytes_max)
        self.unsent_bytes = 0
        """The bytes that the kernel has not accepted yet."""
        self.turn_bytes = 0
        """The size of the current turn's replies, which the transport does not have yet."""

    @property
    def free_bytes(self) -> int:
        """Negative if the window is exceeded."""
        return self.size_bytes - self.unsent_bytes - self.turn_bytes

    def transmitted(self, count: int, took_us: int) -> None:
        self.size_bytes = min(next_window(self.size_bytes, count, took_us), self._bytes_max)
