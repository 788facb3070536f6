"""First-come, first-served queues for the conflicting transactions of one router.

The queues only save wasted attempts. Correctness depends on the conditions of each commit, so a transaction may bypass
them or lose its turn at any time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

READS: Final = 1
WRITES: Final = 2
"""How a transaction uses a key, as bits. Pure readers do not conflict with each other, and neither do pure writers."""


class KeyTicket:
    """One transaction's position in the queues of all its keys. It has its turn when ``blocked`` is 0."""

    def __init__(self, wake: Callable[[], object]) -> None:
        self.wake = wake
        self.blocked = 0
        """The number of queues in which conflicting tickets are ahead of this one."""
        self.groups: dict[bytes, _Group] = {}
        self.expected_us = 0
        """The expected duration of this ticket's turn, taken from the turn before it; 0 if unknown."""


class _Group:
    """Consecutive tickets in one queue that do not conflict."""

    def __init__(self, access: int) -> None:
        self.access = access
        self.tickets: dict[KeyTicket, None] = {}


class KeyQueues:
    """One queue of tickets per key.

    A ticket joins all its queues at once, so they agree on the order and cannot deadlock.
    """

    def __init__(self) -> None:
        self.by_key: dict[bytes, deque[_Group]] = {}

    def join(self, accesses: dict[bytes, int], wake: Callable[[], object]) -> KeyTicket:
        """Add a ticket to the back of each key's queue. If it has to wait, ``wake`` is called when its turn comes."""
        ticket = KeyTicket(wake)
        for key, access in accesses.items():
            queue = self.by_key.setdefault(key, deque())
            if not queue or access != queue[-1].access or access == READS | WRITES:
                queue.append(_Group(access))
            queue[-1].tickets[ticket] = None
            ticket.groups[key] = queue[-1]
            if len(queue) > 1:
                ticket.blocked += 1
        return ticket

    def leave(self, ticket: KeyTicket, turn_us: int = 0) -> None:
        """Remove ``ticket`` from its queues, and wake the tickets that it blocked.

        ``turn_us`` is the duration of the last successful turn, which becomes their ``expected_us``.
        """
        for key, group in ticket.groups.items():
            del group.tickets[ticket]
            queue = self.by_key[key]
            if queue[0].tickets:
                continue
            while queue and not queue[0].tickets:
                queue.popleft()
            if not queue:
                del self.by_key[key]
                continue
            for waiting in queue[0].tickets:
                waiting.blocked -= 1
                if not waiting.blocked:
                    waiting.expected_us = turn_us
                    waiting.wake()
