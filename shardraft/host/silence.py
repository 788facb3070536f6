"""Detects a connection to another host that is still open but silently discards what is sent.

A firewall may lose the state of open connections and discard their data, while it lets new connections through. So a
host that receives anything on a connection replies there about once a second (docs/protocol/connections.md). The
sender polls at about the same rate, and reconnects after several polls without a reply.
"""

from __future__ import annotations

from typing import Final

ANSWER_US: Final = 1_000_000
"""The minimum interval between a receiver's keepalive replies."""
POLL_US: Final = 1_000_000
"""The average interval at which a sender checks for a reply."""


class Silence:
    """The sender's view of one connection. It gives up after about ``silence_ms_max`` of sending without a reply."""

    def __init__(self, silence_ms_max: int) -> None:
        self._silent_polls_max = -(-silence_ms_max * 1000 // POLL_US)
        self._silent_polls = 0
        self._sent_bytes = 0
        self._received_bytes = 0

    def is_too_long(self, sent_bytes: int, received_bytes: int, *, is_sending: bool = False) -> bool:
        """Record one poll. Returns whether the connection has been silent for so long that it should be closed.

        The byte counts are totals since the connection was opened, and ``is_sending`` means that data is still queued.
        A poll counts as silent only if data was sent since the previous one or is queued. Polls are counted instead of
        time, so that a process that was paused does not blame its peer.
        """
        if received_bytes != self._received_bytes:
            self._silent_polls = 0
        elif is_sending or sent_bytes != self._sent_bytes:
            self._silent_polls += 1
        self._sent_bytes, self._received_bytes = sent_bytes, received_bytes
        return self._silent_polls >= self._silent_polls_max

    @property
    def awaits_reply(self) -> bool:
        """Whether data sent before the last poll is unanswered. An idle sender may then send a keepalive as a probe."""
        return self._silent_polls > 0
