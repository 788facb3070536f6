"""Counts a process's sockets from accept or connect until close, so that they leave descriptors for its files."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

import trio

_FREE_SOCKETS: Final = trio.lowlevel.RunVar[trio.Semaphore]("free sockets")
"""All listeners and dialers share this budget, because the limit on open files applies to the whole process."""


def limit_sockets(sockets_max: int) -> None:
    """Limit the sum of inbound and outbound sockets. Call this before the first of them is opened."""
    _FREE_SOCKETS.set(trio.Semaphore(sockets_max))


def _free_sockets() -> trio.Semaphore:
    return _FREE_SOCKETS.get(trio.Semaphore(sys.maxsize))


@contextmanager
def outbound_socket() -> Iterator[None]:
    """Count one socket, which the block must open and close. Raises ``OSError`` if the budget is used up."""
    free = _free_sockets()
    if not free.value:
        raise OSError("this process has no file descriptor for another connection: raise ulimit -n")
    free.acquire_nowait()
    try:
        yield
    finally:
        free.release()


class CountingListener(trio.abc.Listener[trio.abc.Stream]):
    """Accepts a connection only if both ``free_inbound`` and the process's budget allow another socket.

    Other connections wait in the kernel's backlog, where they take no descriptor.
    """

    def __init__(self, listener: trio.abc.Listener[trio.abc.Stream], free_inbound: trio.Semaphore) -> None:
        self._listener = listener
        self._budgets = free_inbound, _free_sockets()

    @property
    def is_full(self) -> bool:
        """Whether ``accept`` would have to wait until another socket is closed."""
        inbound, of_process = self._budgets
        return not inbound.value or not of_process.value

    async def accept(self) -> trio.abc.Stream:
        """Return the next stream. The caller must call ``release`` once it has closed that stream."""
        with ExitStack() as undo:
            for free in self._budgets:
                if free.value:
                    free.acquire_nowait()  # A checkpoint would end the batch of accepts.
                else:
                    await free.acquire()
                undo.callback(free.release)
            stream = await self._listener.accept()
            undo.pop_all()
        return stream

    def release(self) -> None:
        for free in self._budgets:
            free.release()

    async def aclose(self) -> None:
        await self._listener.aclose()
