"""When a host gives up a connection to another that stands, and on which nothing comes back.

Something between two hosts may forget their open connections and let new ones through, and go on taking what is sent.
So whoever receives anything on a connection says there, about once a second, that it is there (docs/protocol.md,
"Connections"). Who sends looks about as often, and connects anew when several looks found nothing.
"""

from __future__ import annotations

from typing import Final

ANSWER_US: Final = 1_000_000
"""Whoever receives answers once in so long at most."""
POLL_US: Final = 1_000_000
"""Who sends looks once in so long, on average."""


class Silence:
    """One connection, as the side that sends on it sees it at each look; ``silence_ms_max`` is how long it waits."""

    def __init__(self, silence_ms_max: int) -> None:
        self._looks_max = -(-silence_ms_max * 1000 // POLL_US)
        self._looks = 0
        self._sent_bytes = 0
        self._received_bytes = 0

    def is_too_long(self, sent_bytes: int, received_bytes: int, *, is_sending: bool = False) -> bool:
        """Look: so much was sent and received since the connection was made; ``is_sending``: something still waits.

        Looks are counted and not time, so that a process that was stopped blames nobody for its own absence. One since
        which nothing was sent says nothing.
        """
        if received_bytes != self._received_bytes:
            self._looks = 0
        elif is_sending or sent_bytes != self._sent_bytes:
            self._looks += 1
        self._sent_bytes, self._received_bytes = sent_bytes, received_bytes
        return self._looks >= self._looks_max

    @property
    def is_doubtful(self) -> bool:
        """What was sent before the last look was not answered. Who has nothing more to say may ask, to find out."""
        return self._looks > 0
