"""One epoll instance for all sockets, so that the main loop wakes once and reads them all without a task for each.

A task per connection would cost more than the frames that it reads: it must be scheduled, register its socket again,
queue an event and wake the main loop, which must then be scheduled too. Instead the main loop waits for one epoll
instance, and reads the ready sockets right before its turn.

This module is compiled, so it has no async functions. To wait in trio, wait for ``fileno()`` to become readable.
"""

from __future__ import annotations

import select
from collections import deque
from collections.abc import Callable
from typing import Final

from shardraft.platform.polling import PEER_CLOSED, READABLE, Waker, new_epoll
from shardraft.storage.log.clock import now_us

SHORT_SECONDS: Final = 0.002
"""Waits shorter than this many seconds use ``select``.

epoll rounds a timeout up to whole milliseconds, which would delay a log write that is due when the timeout ends.
"""
ON_CLOSE: Final = PEER_CLOSED
"""Event mask for a socket that wakes the loop only when the peer closes it, not when data arrives."""
SELECTED_MAX: Final = 1024
"""``select`` supports only file descriptors below this number.

The epoll descriptor is normally below it, because the poller is created early in the life of the process.
"""


class _Backlog:
    """The sockets of one kind that were readable in an earlier pass, and were skipped for lack of capacity."""

    def __init__(self, has_capacity: Callable[[], bool]) -> None:
        self.has_capacity = has_capacity
        self.skipped: dict[int, None] = {}


class Poller:
    """Calls a reader when its socket is readable. One task waits, and any thread may call ``wake`` or ``call_soon``.

    A reader is called as long as its socket has data, and sometimes spuriously, so it must not block. A reader may
    remove itself or any other reader. Clients are read while ``has_client_capacity()`` is true, and other sockets while
    ``has_capacity()`` is.
    """

    def __init__(self, has_capacity: Callable[[], bool], has_client_capacity: Callable[[], bool]) -> None:
        self.waited_us = 0
        """The total time for which ``read`` has blocked."""
        self._epoll = new_epoll()
        self._without_clients = new_epoll()
        """Has the same descriptors as ``_epoll``, except those in ``_clients``."""
        self._clients: set[int] = set()
        self._readers: dict[int, Callable[[], None]] = {}
        self._callbacks: deque[Callable[[], None]] = deque()
        self._others_backlog = _Backlog(has_capacity)
        self._clients_backlog = _Backlog(has_client_capacity)
        self._waker = Waker()
        self.add(self._waker.descriptor, self._read_waker)

    def fileno(self) -> int:
        """Return the epoll descriptor, which is readable when a registered socket is, or after ``wake``."""
        return self._epoll.fileno()

    def add(self, fd: int, read: Callable[[], None], events: int = READABLE) -> None:
        """Call ``read`` whenever socket ``fd`` is readable or closed. With ``ON_CLOSE``, only when it is closed."""
        assert fd not in self._readers, "the socket already has a reader"
        self._epoll.register(fd, events)
        self._without_clients.register(fd, events)
        self._readers[fd] = read

    def add_client(self, fd: int, read: Callable[[], None]) -> None:
        """Like ``add``, for a socket that ``read`` ignores without ``with_clients``."""
        assert fd not in self._readers, "the socket already has a reader"
        self._epoll.register(fd, READABLE)
        self._clients.add(fd)
        self._readers[fd] = read

    def remove(self, fd: int) -> None:
        """Unregister ``fd``, which must happen before the socket is closed. Idempotent."""
        if self._readers.pop(fd, None) is None:
            return
        self._epoll.unregister(fd)
        if fd in self._clients:
            self._clients.remove(fd)
            self._clients_backlog.skipped.pop(fd, None)
        else:
            self._without_clients.unregister(fd)
            self._others_backlog.skipped.pop(fd, None)

    def read(self, seconds_max: float = 0.0, is_exact: bool = True, with_clients: bool = True) -> None:
        """Run the callbacks from threads, then call the readers of ready sockets while their kind has capacity.

        The callbacks run regardless of capacity, because other work waits for them. Sockets that are skipped for lack
        of capacity are read first in the next pass; otherwise they could starve, because the kernel reports ready
        sockets in the same order each time. If nothing is ready, this blocks for up to ``seconds_max``, and no trio
        task runs meanwhile. Without ``is_exact``, the wait is cheaper but may take up to a millisecond longer.
        """
        self._run_callbacks()
        others, clients = self._others_backlog, self._clients_backlog
        if others.skipped or clients.skipped:
            seconds_max = 0.0
            self._read_skipped(others)
            self._read_skipped(clients)
        # A thread whose callback ran above has signalled the waker or is about to, so this wait ends promptly.
        for fd, _ in self._wait(seconds_max, is_exact, with_clients and not clients.skipped):
            backlog = clients if fd in self._clients else others
            if backlog.has_capacity():
                self._call_reader(fd)
            else:
                backlog.skipped[fd] = None

    def _read_skipped(self, backlog: _Backlog) -> None:
        for fd in list(backlog.skipped):
            if not backlog.has_capacity():
                return
            backlog.skipped.pop(fd, None)
            self._call_reader(fd)

    def _wait(self, seconds_max: float, is_exact: bool, with_clients: bool) -> list[tuple[int, int]]:
        """Return the (descriptor, events) pairs that become ready within ``seconds_max``.

        Short exact waits use ``select``, because ``epoll.poll`` rounds the timeout up to whole milliseconds.
        """
        epoll = self._epoll if with_clients else self._without_clients
        if seconds_max == 0.0:
            return epoll.poll(0.0)  # A saturated loop only takes this path, so it pays nothing for the measurement.
        began_us = now_us()
        if is_exact and 0.0 < seconds_max < SHORT_SECONDS and epoll.fileno() < SELECTED_MAX:
            ready = epoll.poll(0.0) if select.select((epoll,), (), (), seconds_max)[0] else []
        else:
            ready = epoll.poll(seconds_max)
        self.waited_us += now_us() - began_us
        return ready

    def _run_callbacks(self) -> None:
        called = self._callbacks
        while called:
            called.popleft()()

    def _call_reader(self, fd: int) -> None:
        reader = self._readers.get(fd)
        if reader is not None:
            reader()

    def wake(self) -> None:
        """Make ``fileno()`` readable, to wake the main loop."""
        self._waker.wake()

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule ``call`` to run on the main loop in the next ``read``. Safe to call from any thread."""
        self._callbacks.append(call)
        self.wake()

    def _read_waker(self) -> None:
        self._waker.clear()
        # A thread queues its callback before it signals the waker, so running callbacks after the clear misses none.
        self._run_callbacks()

    def close(self) -> None:
        self._epoll.close()
        self._without_clients.close()
        self._waker.close()
