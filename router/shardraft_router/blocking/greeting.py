"""The hello exchange with one address of an endpoint, on a non-blocking socket."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from typing import Any

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.platform.polling import READABLE, WRITABLE
from shardraft.platform.tcp import CONNECT_STARTED, NO_SIGPIPE
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HELLO_BYTES_MAX
from shardraft_router.runtime.dialing import Session
from shardraft_router.runtime.driver import RECEIVE_BYTES
from shardraft_router.runtime.hello_wait import HelloWait


def begin_connecting(found: Any) -> socket.socket:
    """Return a socket that is connecting to ``found``, one result of ``getaddrinfo``. Raises ``OSError``."""
    family, kind, protocol, _, address = found
    tcp = socket.socket(family, kind, protocol)
    try:
        tcp.setblocking(False)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if (code := tcp.connect_ex(address)) not in CONNECT_STARTED:
            raise OSError(code, os.strerror(code))
    except BaseException:
        tcp.close()
        raise
    return tcp


class Greeting:
    """The state of one hello exchange."""

    def __init__(self, hello: bytes, layers: Session | None, wait: HelloWait, address: Any = None) -> None:
        self.address = address
        """The result of ``getaddrinfo`` that was dialed; None for a socket that was already connected."""
        self.layers = layers
        self.unsent = bytearray(hello if layers is None else layers.seal(hello))
        self.wait = wait
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)

    @property
    def events(self) -> int:
        return READABLE | WRITABLE if self.unsent else READABLE

    def advance(self, tcp: socket.socket, events: int) -> bytes | None:
        """Handle the poll's ``events``, and return the reply once it is complete.

        Raises ``OSError`` or ``ProtocolError``.
        """
        with suppress(BlockingIOError):
            if events & ~WRITABLE and (frames := self._decoder.feed(self._read(tcp))):
                return frames[0]
            if events & WRITABLE and self.unsent:
                self._write(tcp)
        return None

    def _write(self, tcp: socket.socket) -> None:
        del self.unsent[: tcp.send(self.unsent, NO_SIGPIPE)]

    def _read(self, tcp: socket.socket) -> bytes:
        # On Windows, ``recv`` does not report why the socket failed to connect.
        if sys.platform == "win32" and self.unsent and (code := tcp.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
            raise OSError(code, os.strerror(code))
        data = tcp.recv(RECEIVE_BYTES)
        if not data:
            raise ProtocolError(ErrorCode.UNAVAILABLE, "the host closed the connection")
        self.wait.bytes_received()
        if self.layers is None:
            return data
        try:
            return self.layers.open(data)
        finally:
            if step := self.layers.output():  # After an error, this is the alert that tells the host the reason.
                self.unsent += step
                with suppress(OSError):
                    self._write(tcp)
