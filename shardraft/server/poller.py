"""Many sockets behind one: the loop is woken once for all that has arrived, and reads it without a task for each.

A task of its own for each connection costs a host more than the frames that it reads: it is scheduled, registers its
socket anew, puts an event aside and wakes the loop, which is then scheduled in turn. Here the loop waits for one
epoll that holds all sockets, and has their frames read right before its turn. This module is compiled, so nothing in
it waits with trio: whoever does waits for ``fileno()``.
"""

from __future__ import annotations

import select
from collections import deque
from collections.abc import Callable
from typing import Final

from shardraft.platform.polling import PEER_CLOSED, READABLE, Waker, new_epoll

SHORT_SECONDS: Final = 0.002
"""A sleep of less than that ends in time, and not up to a millisecond later: a block of the log may wait for it."""
AT_THE_END: Final = PEER_CLOSED
"""What makes nobody wake for bytes that can wait."""
SELECTED_MAX: Final = 1024
"""``select`` knows no descriptors from this number on; that of the poller is among the first of a process."""


class Poller:
    """Who is to be called when a socket is readable. One task waits; any thread may ``wake`` it or ``call_soon``.

    A reader is called as long as there is something to read, and at times when there is nothing, so it must not
    block. It may remove any of them.
    """

    def __init__(self) -> None:
        self._epoll = new_epoll()
        self._readers: dict[int, Callable[[], None]] = {}
        self._called: deque[Callable[[], None]] = deque()
        self._ready: deque[int] = deque()
        """Those that were readable in this pass, or in the one before, and were not read yet."""
        self._waker = Waker()
        self._epoll.register(self._waker.descriptor, READABLE)
        self._readers[self._waker.descriptor] = self._hear_waker

    def fileno(self) -> int:
        """Is readable when something that it polls is, or after ``wake``."""
        return self._epoll.fileno()

    def add(self, fd: int, read: Callable[[], None], events: int = READABLE) -> None:
        """Call ``read`` whenever the socket ``fd`` is readable, or at its end; with ``AT_THE_END`` only then."""
        assert fd not in self._readers, "a socket has one reader"
        self._epoll.register(fd, events)
        self._readers[fd] = read

    def remove(self, fd: int) -> None:
        """Call nobody for ``fd`` any more. Called before the socket is closed; twice is once."""
        if self._readers.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def read(self, may_go_on: Callable[[], bool], seconds_max: float = 0.0) -> None:
        """Call what threads asked for; then let those read that have something to read, while ``may_go_on``.

        What threads bring is called however much there is: it is what others wait for. Those for
        whom there is no room come first in the next pass, since the kernel names the same ones first each time.
        If there is nothing at all, it is waited for, and no task runs meanwhile.
        """
        self._call()
        if self._ready:
            seconds_max = 0.0
            self._read_ready(may_go_on)
        if may_go_on():
            # A thread whose call was made above has raised the counter by now or is about to, which ends the wait.
            self._ready.extend([fd for fd, _ in self._wait(seconds_max)])
            self._read_ready(may_go_on)

    def _wait(self, seconds_max: float) -> list[tuple[int, int]]:
        """What becomes readable within ``seconds_max``. ``poll`` rounds that up to whole milliseconds."""
        if 0.0 < seconds_max < SHORT_SECONDS and self._epoll.fileno() < SELECTED_MAX:
            if not select.select((self._epoll,), (), (), seconds_max)[0]:
                return []
            seconds_max = 0.0
        return self._epoll.poll(seconds_max)

    def _call(self) -> None:
        called = self._called
        while called:
            called.popleft()()

    def _read_ready(self, may_go_on: Callable[[], bool]) -> None:
        ready, readers = self._ready, self._readers
        while ready and may_go_on():
            reader = readers.get(ready.popleft())
            if reader is not None:
                reader()

    def wake(self) -> None:
        """Make it readable."""
        self._waker.wake()

    def call_soon(self, call: Callable[[], None]) -> None:
        """Call it with the next ``read``, on the loop; for threads."""
        self._called.append(call)
        self.wake()

    def _hear_waker(self) -> None:
        self._waker.clear()
        # A thread adds its call before it raises the counter: whoever takes the counter makes the call.
        self._call()

    def close(self) -> None:
        self._epoll.close()
        self._waker.close()
