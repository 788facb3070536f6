"""Waiting for sockets: eventfd, poll and epoll, or portable substitutes with the same interfaces."""

from __future__ import annotations

import errno
import os
import select
import selectors
import socket
import sys
from types import BuiltinFunctionType, ModuleType
from typing import Any, Final, Protocol

READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)
PEER_CLOSED: Final[int] = getattr(select, "EPOLLRDHUP", READABLE)
"""The ``new_epoll`` event for a connection that the peer has closed. Without epoll, incoming data triggers it too."""
_HUNG_UP: Final[int] = 0x2000 if sys.platform == "linux" else getattr(select, "POLLHUP", 0)
"""On Linux this is POLLRDHUP, which a Python that was built against old headers does not name."""


class Waker:
    """A descriptor that any thread or signal handler can make readable, to interrupt a poll."""

    def __init__(self) -> None:
        self.descriptor = -1
        self._pair: tuple[socket.socket, ...] = ()
        if sys.platform == "linux" and hasattr(os, "eventfd"):
            self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            return
        self._pair = socket.socketpair()
        for end in self._pair:
            end.setblocking(False)
            if end.family in (socket.AF_INET, socket.AF_INET6):  # Windows emulates the pair with TCP.
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.descriptor = self._pair[0].fileno()

    def wake(self) -> None:
        """Make the descriptor readable. Does nothing after ``close``."""
        if self.descriptor < 0:
            return
        if self._pair:
            try:
                self._pair[1].send(b"\0")
            except BlockingIOError:
                pass  # The socket buffer is full, so the descriptor is already readable.
        elif sys.platform == "linux":
            os.eventfd_write(self.descriptor, 1)

    def clear(self) -> None:
        """Consume all wake-ups so far."""
        try:
            if self._pair:
                while self._pair[0].recv(4096):
                    pass
            elif sys.platform == "linux":
                os.eventfd_read(self.descriptor)
        except BlockingIOError:
            pass

    def forget_descriptors(self) -> None:
        """Like ``close``, if the program has closed the descriptors and may have reused their numbers."""
        self.descriptor = -1
        for end in self._pair:
            end.detach()

    def close(self) -> None:
        descriptor, self.descriptor = self.descriptor, -1
        for end in self._pair:
            end.close()
        if descriptor >= 0 and not self._pair:
            self._close_descriptor(descriptor)

    _close_descriptor = staticmethod(os.close)  # Module globals may be gone when __del__ runs at exit.
    __del__ = close


class Poll(Protocol):
    """The part of ``select.poll`` that we use."""

    def register(self, descriptor: int, events: int, /) -> None: ...

    def poll(self, milliseconds: float | None, /) -> list[tuple[int, int]]: ...


class _SelectPoll:
    def __init__(self) -> None:
        self._readers: list[int] = []
        self._writers: list[int] = []

    def register(self, descriptor: int, events: int, /) -> None:
        if events & READABLE:
            self._readers.append(descriptor)
        if events & WRITABLE:
            self._writers.append(descriptor)

    def poll(self, milliseconds: float | None, /) -> list[tuple[int, int]]:
        if not self._readers and not self._writers:
            return []  # On Windows, select() fails if it has no descriptor to wait for.
        seconds = None if milliseconds is None else milliseconds / 1000
        try:
            # Windows reports a failed connect only in select()'s list of exceptional conditions.
            readable, writable, failed = select.select(self._readers, self._writers, self._writers, seconds)
        except OSError as error:
            if error.errno in (errno.EBADF, errno.ENOTSOCK):
                return []  # Another thread closed a socket. The caller polls again without it.
            raise
        events = dict.fromkeys(readable + failed, READABLE)
        for descriptor in writable:
            events[descriptor] = events.get(descriptor, 0) | WRITABLE
        return list(events.items())


def new_poll() -> Poll:
    """Return a poll object for one wait.

    ``select.poll`` is looked up on each call, because gevent replaces it and eventlet removes it.
    """
    poll: Poll = getattr(select, "poll", _SelectPoll)()
    return poll


def is_poll_native() -> bool:
    """Returns whether ``new_poll`` returns the system's poll, and not a substitute such as gevent's."""
    return isinstance(getattr(select, "poll", None), BuiltinFunctionType)


def unpatched(module: ModuleType, name: str) -> Any:
    """Return a standard library function as it was before gevent patched it, so that it never switches greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(module, name) if monkey is None else monkey.get_original(module.__name__, name)


def new_immediate_poll() -> Poll:
    """Return a poll object for use with a timeout of 0. gevent's poll would switch greenlets even then."""
    poll: Poll = unpatched(select, "poll")() if hasattr(select, "poll") else _SelectPoll()
    return poll


def is_any_broken(descriptors: list[int]) -> bool:
    """Returns whether the system reports one of these sockets as closed or reset. A closed socket has descriptor -1."""
    poll = new_immediate_poll()
    for descriptor in descriptors:
        if descriptor < 0:
            return True
        poll.register(descriptor, _HUNG_UP)
    return bool(poll.poll(0))


class Epoll(Protocol):
    """The part of ``select.epoll`` that we use. Its own descriptor is readable when a registered one is."""

    def fileno(self) -> int: ...

    def register(self, descriptor: int, events: int, /) -> None: ...

    def unregister(self, descriptor: int, /) -> object: ...

    def poll(self, seconds: float, /) -> list[tuple[int, int]]: ...

    def close(self) -> None: ...


class _SelectorEpoll:
    """A substitute for epoll, built on ``selectors``, which uses kqueue on macOS."""

    def __init__(self) -> None:
        self._selector: Any = selectors.DefaultSelector()
        self.fileno = self._selector.fileno
        self.unregister = self._selector.unregister
        self.close = self._selector.close

    def register(self, descriptor: int, events: int, /) -> None:
        self._selector.register(descriptor, selectors.EVENT_READ)

    def poll(self, seconds: float, /) -> list[tuple[int, int]]:
        return [(key.fd, READABLE) for key, _ in self._selector.select(seconds)]


def new_epoll() -> Epoll:
    """Return a long-lived poll object that supports ``READABLE`` and ``PEER_CLOSED``."""
    if sys.platform == "linux" and hasattr(select, "epoll") and hasattr(select, "EPOLLRDHUP"):
        return select.epoll()
    return _SelectorEpoll()
