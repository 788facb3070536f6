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
"""Bit flags for how a transaction uses a key.

Transactions that only read a key do not conflict with each other, and neither do those that only write it.
"""


class KeyTicket:
    """One transaction's position in the queues of all its keys. The transaction may run once ``blocked`` is 0."""

    def __init__(self, wake: Callable[[], object]) -> None:
        self.wake = wake
        self.blocked = 0
        """The number of keys for which a conflicting transaction is queued ahead of this one."""
        self.groups: dict[bytes, _Group] = {}
        self.expected_us = 0
        """How long this transaction is expected to take once it is first in its queues; 0 if unknown.

        The estimate is how long the last successful transaction ahead of it took, capped at ``TURN_US_MIN``.
        """


class _Group:
    """Consecutive transactions in one key's queue that do not conflict, and so may run concurrently."""

    def __init__(self, access: int) -> None:
        self.access = access
        self.tickets: dict[KeyTicket, None] = {}


class KeyQueues:
    """One queue of transactions per key. A ``KeyTicket`` represents a transaction in all its queues.

    A transaction joins all its queues at once, so the queues agree on the order and cannot deadlock.
    """

    def __init__(self) -> None:
        self.by_key: dict[bytes, deque[_Group]] = {}

    def join(self, accesses: dict[bytes, int], wake: Callable[[], object]) -> KeyTicket:
        """Add a transaction to the back of the queue of each key in ``accesses``, and return its position.

        If it has to wait, ``wake`` is called once no conflicting transaction is ahead of it.
        """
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
        """Remove the transaction of ``ticket`` from its queues, and wake the transactions that may now run.

        ``turn_us`` is how long the last successful transaction took at the front of the queues. It becomes the
        ``expected_us`` of the woken transactions.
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
