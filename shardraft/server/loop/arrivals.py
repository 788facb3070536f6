"""The main loop's bounded event queue, which sockets and threads fill.

This module is compiled, so it has no async functions; ``Inbox`` does the waiting in trio. A busy loop instead blocks
here, on the poller, without yielding to other tasks (docs/internals/architecture.md, "The main loop").
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shardraft.host.events import Event, PeerFrameReceived
from shardraft.server.loop.poller import Poller

GATHER_US: Final = 1_500
"""The time for which ``Arrivals.gather`` leaves requests unread."""
READ_REQUESTS_MAX: Final = 4096
"""No further client is read between two turns after this many requests, because decoding them takes time too."""
_CLIENT_SHARE: Final = 4
"""Waiting clients get at least one in this many events of a turn."""


class LogCommitted:
    """The log batches of these turns are durable, in order."""

    def __init__(self, numbers: list[int]) -> None:
        self.numbers = numbers


class Arrivals:
    """Two FIFO queues: one for the events of clients, and one for all others. ``clock`` returns microseconds.

    The others go first, or a flood of requests would make the peers look silent. All events of a connection use the
    same queue, so they keep their order.

    ``put`` never blocks or drops an event, because completions and ticks must not be lost. Instead, while a queue
    holds ``events_max`` events, its sockets are not read and the readers of its other streams wait.
    """

    def __init__(self, events_max: int, clock: Callable[[], int], on_capacity: Callable[[], object]) -> None:
        self.poller = Poller(self.has_capacity, self.has_client_capacity)
        self.is_awaited = False
        """Whether the main loop is asleep in trio, waiting for the poller to become readable."""
        self.others_due_us = 0
        """Time until which a busy loop may run without yielding to other tasks, or 0 if the loop is not busy."""
        self.lacks_cpu = False
        """Whether the main loop is busy, and spends much of its time waiting for a CPU."""
        self.clients_due_us = 0
        """Time until which a busy loop leaves the sockets of clients unread."""
        self.is_capacity_wanted = False
        """Whether a reader is waiting for capacity. If so, the next ``take`` calls ``on_capacity``."""
        self.slept_us = 0
        """The total time for which the main loop has waited in trio, without the current wait."""
        self._events_max = events_max
        self._events: list[Event | LogCommitted] = []
        self._client_events: list[Event] = []
        self._client_events_max = min(events_max, READ_REQUESTS_MAX)
        """The capacity of ``_client_events`` until the next turn."""
        self._clock = clock
        self._on_capacity = on_capacity

    @property
    def idle_us(self) -> int:
        """The total time of the main loop's finished waits for work."""
        return self.poller.waited_us + self.slept_us

    @property
    def has_events(self) -> bool:
        return len(self._events) + len(self._client_events) > 0

    @property
    def has_client_events(self) -> bool:
        return len(self._client_events) > 0

    def has_client_capacity(self) -> bool:
        return len(self._client_events) < self._client_events_max

    def has_capacity(self) -> bool:
        return len(self._events) < self._events_max

    def put(self, event: Event | LogCommitted) -> None:
        self._events.append(event)
        if self.is_awaited:
            self.wake()

    def put_client(self, event: Event) -> None:
        """Queue a client's request, or the close of its connection."""
        self._client_events.append(event)
        if self.is_awaited:
            self.wake()

    def put_committed(self, numbers: list[int]) -> None:
        """Queue the event that the log batches of the turns ``numbers`` are durable."""
        self.put(LogCommitted(numbers))

    def wake(self) -> None:
        """Wake the main loop if it is asleep, so that it takes a turn even without an event."""
        if self.is_awaited:
            self.is_awaited = False
            self.poller.wake()

    def gather(self) -> None:
        """Let new requests gather in their sockets for now, so that they share their frames and log blocks.

        This trades latency for CPU time, so it only has an effect while the loop waits for a CPU anyway.
        """
        if self.lacks_cpu:
            self.clients_due_us = self._clock() + GATHER_US

    def read_now(self) -> None:
        """Read the sockets that are ready, without blocking."""
        self.poller.read()

    def poll_if_busy(self) -> bool:
        """Read the sockets that are ready, unless it is time to yield to the other trio tasks.

        Returns True if events are queued for a turn, and False if there are none or the loop must yield.
        """
        now_us = self._clock()
        if now_us >= self.others_due_us:
            return False
        self.poller.read(with_clients=now_us >= self.clients_due_us)
        return self.has_events

    def wait_if_busy(self, deadline_us: int) -> bool:
        """Block on the poller until an event arrives, ``deadline_us`` passes, or other tasks are due to run.

        Returns True if a turn should be taken, and False if the loop must yield to other tasks first. Blocking here is
        cheaper than yielding: a busy host's next frame arrives within a fraction of a millisecond, and a pass of trio's
        loop costs about as much as reading that frame.
        """
        now_us = self._clock()
        while now_us < self.others_due_us:
            if now_us >= deadline_us:
                return True
            with_clients = now_us >= self.clients_due_us
            until_us = self.others_due_us if with_clients else min(self.others_due_us, self.clients_due_us)
            wait_us = 0 if self.has_events else min(deadline_us, until_us) - now_us
            self.poller.read(wait_us / 1e6, deadline_us < until_us, with_clients)
            if self.has_events:
                return True
            now_us = self._clock()
        return False

    def take(self, events_max: int) -> list[Event | LogCommitted]:
        """Remove and return the oldest events, until they number ``events_max``, but at least one of each queue.

        A frame from a peer counts once for each of its messages, because it may have one for every shard.
        """
        events, client_events, count = self._events, self._client_events, 0
        reserved = min(len(client_events), events_max // _CLIENT_SHARE)
        while count < len(events) and events_max > reserved:
            event = events[count]
            count += 1
            events_max -= (len(event.messages) or 1) if isinstance(event, PeerFrameReceived) else 1
        taken = events[:count]
        del events[:count]
        if client_events:
            count = max(events_max, reserved or 1)
            taken.extend(client_events[:count])
            del client_events[:count]
            self._client_events_max = min(self._events_max, len(client_events) + READ_REQUESTS_MAX)
        if self.is_capacity_wanted:
            self.is_capacity_wanted = False
            self._on_capacity()
        return taken
