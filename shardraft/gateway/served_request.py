"""A request on the gateway's own server: reads the body from its connection, and encodes the response."""

from __future__ import annotations

import asyncio
import math
import time
from functools import cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from shardraft.gateway.exchange import COMMON_HEADERS, CallerDisconnected, Headers, HttpRequest, HttpResponse
from shardraft.gateway.limits import PIECE_BYTES
from shardraft_router.runtime.callback_router import suspend, wake

if TYPE_CHECKING:
    from shardraft.gateway.connection import Connection

_CLOSE: Final = (b"connection", b"close")
_COMMON_LINES: Final = b"".join([b"%b: %b\r\n" % header for header in COMMON_HEADERS])


@cache
def _first_lines(status: int, media_type: str) -> bytes:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\ncontent-type: {media_type}\r\n".encode()


def encode_refusal(status: int, media_type: str, body: bytes) -> bytes:
    """Return a response that the server sends without a handler, before it closes the connection."""
    return b"%bcontent-length: %d\r\nconnection: close\r\n\r\n%b" % (_first_lines(status, media_type), len(body), body)


class ServedRequest(HttpRequest):
    """Its handler runs in a task, or else in ``CallbackRouter.run``. Most requests keep most of these defaults."""

    received: bytes | bytearray = b""
    """The part of the body that has arrived, and that the handler has not taken."""
    is_complete = False
    is_http_1_0 = False
    keeps_alive = True
    has_responded = False
    """Whether the whole response was written."""
    awaits_disconnect = False
    waiter: Any = None
    """Resumes a handler that waits without a task."""
    changed: asyncio.Event | None = None
    """Resumes a handler that waits in a task. None if the handler has no task."""
    _body_deadline = math.inf
    _head = b""
    """The head of a response that has begun. Sending it with the body saves a system call, a packet and a record."""
    _is_chunked = False

    def __init__(
        self, connection: Connection, method: str, path: bytes, query: bytes, headers: dict[bytes, bytes]
    ) -> None:
        self.arrived_at = time.monotonic()
        self.connection = connection
        self.scope = connection.scope
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers

    # --- events of the connection

    def add_to_body(self, data: bytes) -> None:
        if not self.received:
            self.received = data
        elif isinstance(self.received, bytes):
            self.received = bytearray(self.received) + data  # Appending many tiny chunks must take linear time.
        else:
            self.received += data

    def notify(self) -> None:
        """Resume the handler if it waits for the body, for the caller to read, or for a disconnect."""
        if self.changed is None:
            wake(self)
        else:
            self.changed.set()

    def check_body_deadline(self, now: float) -> bool:
        """Resume a handler whose wait for the body has timed out. Returns whether the handler still waits."""
        if now >= self._body_deadline:
            self._body_deadline = -math.inf
            self.notify()
        return now < self._body_deadline < math.inf

    async def _wait(self) -> None:
        if self.changed is None:
            await suspend(self)
        else:
            self.changed.clear()
            await self.changed.wait()

    # --- the request

    async def _receive_body(self, seconds: float) -> tuple[bytes | bytearray, bool] | None:
        connection = self.connection
        if self.headers.pop(b"expect", b"").lower() == b"100-continue" and not self.is_http_1_0:
            connection.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        if not (self.received or self.is_complete or connection.is_closing):
            self._body_deadline = time.monotonic() + seconds
            connection.shared.timed.add(connection)
        # A complete body is returned even after a disconnect, which must not cancel a write.
        while not (self.received or self.is_complete):
            if connection.is_closing:
                raise CallerDisconnected
            if self._body_deadline == -math.inf:
                return None
            await self._wait()
        data, self.received, self._body_deadline = self.received, b"", math.inf
        if not self.is_complete:
            connection.limit_reading()
        return data, self.is_complete

    async def wait_for_disconnect(self) -> None:
        self.awaits_disconnect = True
        self.connection.limit_reading()
        while not self.connection.is_closing:
            await self._wait()

    # --- the response

    def _encode_head(self, status: int, media_type: str, framing: bytes, headers: Headers) -> bytes:
        self.response_started = True
        lines = [_first_lines(status, media_type), self.connection.shared.date_line, framing, _COMMON_LINES]
        for name, value in headers:
            lines += name, b": ", value, b"\r\n"
        if _CLOSE in headers:
            self.keeps_alive = False
        # The rest of an unread body must not be taken for a request.
        elif not (self.keeps_alive and self.is_complete) or self.connection.shared.is_stopping:
            self.keeps_alive = False
            lines.append(b"connection: close\r\n")
        lines.append(b"\r\n")
        return b"".join(lines)

    def _head_of(self, response: HttpResponse) -> bytes:
        length = b"" if response.status == 304 else b"content-length: %d\r\n" % len(response.body)
        return self._encode_head(response.status, response.media_type, length, response.headers)

    def respond_at_once(self, response: HttpResponse) -> None:
        """Send a response whose body has at most ``PIECE_BYTES``, or is omitted."""
        head = self._head_of(response)
        self.connection.write(head if self.method == "HEAD" else head + response.body)
        self.has_responded = True

    async def respond(self, response: HttpResponse) -> None:
        if len(response.body) <= PIECE_BYTES or self.method == "HEAD":
            self.respond_at_once(response)
        else:
            self._head = self._head_of(response)
            await self.write(response.body, is_last=True)

    async def begin(self, status: int, media_type: str, headers: Headers) -> None:
        self._is_chunked = self.method != "HEAD" and not self.is_http_1_0  # In HTTP/1.0, the close ends the body.
        framing = b"transfer-encoding: chunked\r\n" if self._is_chunked else b""
        self._head = self._encode_head(status, media_type, framing, headers)

    def can_write_at_once(self) -> bool:
        return not self.connection.unsent

    def write_at_once(self, data: bytes, *, is_last: bool = False) -> None:
        if self._is_chunked:
            data = (b"%x\r\n%b\r\n" % (len(data), data) if data else b"") + (b"0\r\n\r\n" if is_last else b"")
        self.connection.write(self._head + data)
        self._head, self.has_responded = b"", is_last

    async def _write_piece(self, data: bytes, is_last: bool) -> None:
        while self.connection.unsent and not self.connection.is_closing:
            await self._wait()
        self.write_at_once(data, is_last=is_last)
