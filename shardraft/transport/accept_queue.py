"""Holds accepted sockets until their handshakes may begin, and closes those whose clients have given up.

The kernel's backlog is FIFO, so it can neither let hosts go first nor skip abandoned connections. This queue empties
it quickly, because a socket here costs only a few system calls: it has no task, no TLS session and no place in a pool.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final, Protocol

import trio

from shardraft.errors import ProtocolError
from shardraft.platform.at_once import read_at_once, write_at_once
from shardraft.platform.polling import READABLE, new_epoll
from shardraft.tls.session import begins_tls
from shardraft.transport.connection import is_tunnel_request
from shardraft.transport.flow import nothing
from shardraft.transport.pacing import HandshakePacer, Step, is_tls_of_host
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, Purpose, Role, decode_hello

FIRST_BYTES_MAX: Final = 8 << 10
"""A waiting socket is no longer read once it has sent this much. No client sends more before the first reply."""
HELLOS_CACHED_MAX: Final = 16
"""Routers of one version send identical hellos, so a storm needs to decode only a few."""


class Acceptor(Protocol):
    """The owner of an ``AcceptQueue``."""

    def begin_handshake(self, stream: trio.SocketStream, first_bytes: bytes) -> None:
        """Serve ``stream``, from which ``first_bytes`` were already read, in a new task."""
        ...

    def reply_to_half_closed(self, hello: Hello) -> bytes:
        """Return the encoded reply to a client's plain hello, or b"" if a full handshake must refuse it."""
        ...

    def count_abandoned(self) -> None: ...

    def reply_to_displaced(self, stream: trio.SocketStream) -> bytes:
        """Record that a client is refused at the connection limit, and return the encoded refusal."""
        ...


class _Waiting:
    """An accepted socket, and the bytes that it has sent so far."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self.fd = stream.socket.fileno()
        self.step: Step = nothing
        self.first_bytes = b""
        self.has_ended = False

    @property
    def may_be_read(self) -> bool:
        return not self.has_ended and len(self.first_bytes) < FIRST_BYTES_MAX

    def read(self) -> None:
        """Read all that has arrived. Only that reveals whether the end of the stream follows."""
        while self.may_be_read and (data := read_at_once(self.fd)) is not None:
            self.first_bytes += data
            self.has_ended = not data


class AcceptQueue:
    """The sockets whose handshakes wait in ``pacer``. ``on_closed`` is called for each socket that is closed here."""

    def __init__(self, pacer: HandshakePacer, acceptor: Acceptor, on_closed: Callable[[], None]) -> None:
        self._pacer = pacer
        self._acceptor = acceptor
        self._on_closed = on_closed
        self._epoll = new_epoll()
        self._watched: dict[int, _Waiting] = {}
        """The sockets that are registered with ``_epoll``, by descriptor."""
        self._waiting: dict[Step, _Waiting] = {}
        pacer.before_batch = self._read_ready

    def add(self, stream: trio.SocketStream) -> None:
        """Take ownership of a newly accepted stream."""
        waiting = _Waiting(stream)
        waiting.read()
        if self._close_if_abandoned(waiting):
            return
        waiting.step = partial(self._begin, waiting)
        self._waiting[waiting.step] = waiting
        self._pacer.add(waiting.step, is_host=_has_priority(waiting.first_bytes))
        if waiting.may_be_read:
            with suppress(OSError):  # If the kernel lacks memory, the socket is read only in its handshake.
                self._epoll.register(waiting.fd, READABLE)
                self._watched[waiting.fd] = waiting

    def make_room(self) -> None:
        """Close a waiting socket, so that a host behind it in the kernel's backlog can be accepted.

        Does nothing if the next batch of handshakes will empty the queue anyway.
        """
        count = len(self._waiting)
        self._read_ready()
        if len(self._waiting) == count and (step := self._pacer.surplus_client) is not None:
            waiting = self._waiting[step]
            self._close(waiting, self._acceptor.reply_to_displaced(waiting.stream))

    def close(self) -> None:
        for waiting in list(self._waiting.values()):
            self._close(waiting)
        self._pacer.before_batch = nothing
        self._epoll.close()

    def _read_ready(self) -> None:
        for fd, _ in self._epoll.poll(0):
            waiting = self._watched[fd]
            waiting.read()
            if self._close_if_abandoned(waiting):
                continue
            if not waiting.may_be_read:
                self._unwatch(waiting)
            if _has_priority(waiting.first_bytes):
                self._pacer.remove(waiting.step)
                self._pacer.add(waiting.step, is_host=True)

    def _close_if_abandoned(self, waiting: _Waiting) -> bool:
        """Close the socket if its stream has ended and no handshake can complete. Returns whether it was closed.

        A client that has only half-closed looks like one that has left. So a complete hello still gets its reply, and
        invalid input still gets its error from a full handshake.
        """
        if not waiting.has_ended:
            return False
        first_bytes, reply = waiting.first_bytes, b""
        if first_bytes and not begins_tls(first_bytes) and not is_tunnel_request(first_bytes):
            hello = _hello_in(first_bytes)
            if hello is None:
                return False
            # The stale hello of a host must not be admitted, because its connection would replace a newer one.
            if hello.role is Role.CLIENT:
                reply = self._acceptor.reply_to_half_closed(hello)
                if not reply:
                    return False
        self._acceptor.count_abandoned()
        self._close(waiting, reply)
        return True

    def _begin(self, waiting: _Waiting) -> None:
        self._remove(waiting)
        self._acceptor.begin_handshake(waiting.stream, waiting.first_bytes)

    def _close(self, waiting: _Waiting, reply: bytes = b"") -> None:
        self._remove(waiting)
        if reply:
            write_at_once(waiting.fd, reply)
        waiting.stream.socket.close()
        self._on_closed()

    def _remove(self, waiting: _Waiting) -> None:
        if self._waiting.pop(waiting.step, None) is not None:
            self._unwatch(waiting)
            self._pacer.remove(waiting.step)
            waiting.step = nothing  # The step refers to its socket, and the cycle would need the garbage collector.

    def _unwatch(self, waiting: _Waiting) -> None:
        if self._watched.pop(waiting.fd, None) is not None:
            self._epoll.unregister(waiting.fd)


def _has_priority(first_bytes: bytes) -> bool:
    """Returns whether the connection claims to come from a host, a learner, an own gateway or an operator's command."""
    if not first_bytes or begins_tls(first_bytes):
        return is_tls_of_host(first_bytes)
    hello = _hello_in(first_bytes)
    if hello is None:
        return False
    return hello.role is not Role.CLIENT or bool(hello.host) or hello.purpose in (Purpose.COMMAND, Purpose.OWN_GATEWAY)


def _hello_in(first_bytes: bytes) -> Hello | None:
    """Return the plain hello that ``first_bytes`` consist of, or None if they are anything else."""
    return _decode(first_bytes) if len(first_bytes) < FIRST_BYTES_MAX else None


@lru_cache(HELLOS_CACHED_MAX)
def _decode(first_bytes: bytes) -> Hello | None:
    with suppress(ProtocolError):
        if len(frames := FrameDecoder(HELLO_BYTES_MAX).feed(first_bytes)) == 1:
            return decode_hello(frames[0])
    return None
