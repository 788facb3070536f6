"""Decides how long an attempt to connect waits for the host's hello, for both drivers."""

from __future__ import annotations

from typing import Final

from shardraft.platform.tcp import unsent_bytes
from shardraft_router.runtime.dialing import Destination
from shardraft_router.runtime.dispatcher import now_us

CONNECT_SECONDS_MAX: Final = 2.0
"""After this long without a hello, calls treat a host as unreachable. It starts when the name lookup has finished."""
HELLO_SECONDS_MAX: Final = 10.0
"""How long a router waits for the hello of a slow host. A new connection would queue behind all the others again.

It waits only while calls need the host. It dials again after ``CONNECT_SECONDS_MAX`` if the host's machine has not
acknowledged the hello, or if a tunnel's URL may lead to another host. A silent spare is replaced after the same time.
"""


def no_answer() -> str:
    return f"no answer within {CONNECT_SECONDS_MAX:g} s"


class HelloWait:
    """The timeout of one attempt to connect. At ``deadline_us``, the driver reports a failure and calls ``extend``.

    Behind a load balancer, a hung host looks like a slow one. So after each extension, the driver opens a *spare*
    connection if ``take_spare`` allows it. The first connection stays open, and a spare only if its host answers.
    """

    def __init__(self, destination: Destination, *, is_spare: bool = False) -> None:
        began_us = now_us()
        self.deadline_us = began_us + round(CONNECT_SECONDS_MAX * 1e6)
        self.is_extended = False
        self.is_spare = is_spare
        self._spares = destination.spares
        self._is_silent = True
        # If a URL may lead to any host, the next connection may reach one that answers.
        self._end_us = began_us + (0 if destination.member is None else round(HELLO_SECONDS_MAX * 1e6))

    def bytes_received(self) -> None:
        """Record that the host has begun its handshake. It is not hung, so a spare would only add to its load."""
        self._is_silent = False

    def take_spare(self) -> bool:
        """Return whether to open a spare connection now, and count it."""
        if not self._is_silent or not self._spares.left:
            return False
        self._spares.left -= 1
        return True

    @property
    def seconds_left(self) -> float:
        return max(0.0, (self.deadline_us - now_us()) / 1e6)

    def extend(self, descriptor: int) -> bool:
        """Postpone the deadline if the host is slow, and return False if it may be dead.

        The machine of a slow host has acknowledged all bytes that were sent on the connected socket ``descriptor``.
        """
        now = now_us()
        if now >= self._end_us or (self.is_spare and self._is_silent) or unsent_bytes(descriptor):
            return False
        self.deadline_us, self.is_extended = min(now + round(CONNECT_SECONDS_MAX * 1e6), self._end_us), True
        return True
