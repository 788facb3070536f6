"""The socket of one caller: TLS, unsent data, and the lingering close.

asyncio's transports cost too much for each request. Its TLS also cannot share a port with plain text, and reports a
failed handshake to neither side.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from selectors import EVENT_READ, EVENT_WRITE
from socket import MSG_PEEK, SHUT_WR, socket
from typing import TYPE_CHECKING, Final, cast

from shardraft.errors import ProtocolError
from shardraft.gateway.admission import TLS_SESSION
from shardraft.gateway.exchange import Problem, Scope
from shardraft.tls.session import TlsSession, begins_tls

if TYPE_CHECKING:
    from shardraft.gateway.connection import Connection, Connections

READ_BYTES: Final = 64 << 10
"""The most that a connection reads before the others have their turn."""
LINGER_SECONDS: Final = 1.0


class CallerSocket(ABC):
    """A non-blocking socket in the selector of ``shared``. No method waits, or raises for a network error."""

    def __init__(self, sock: socket, client: tuple[str, int] | None, shared: Connections) -> None:
        self.shared = shared
        self.scope: Scope = {"client": client, TLS_SESSION: None} if shared.policy.serves_https else {"client": client}
        """What the admission check needs to know about the connection, under the keys of an ASGI scope."""
        self.unsent = b""
        """What the kernel has not accepted yet. Writers wait until it is empty, so it stays small."""
        self.is_closing = False
        """Whether further writes are discarded."""
        self.is_closed = False
        self._ignores_input = False
        self._abort_at = math.inf
        """The deadline for the caller to read ``unsent``, or the end of the lingering close."""
        self._socket = sock
        self._policy = shared.policy
        self._limits = shared.limits
        self._session: TlsSession | None = None
        self._may_begin_tls = shared.policy.serves_https
        self._is_reading = True
        self._events = 0
        self._update_events()

    @abstractmethod
    def _on_data(self, data: bytes) -> None:
        """Handle received plain text, which is empty during a TLS handshake."""

    @abstractmethod
    def _on_drained(self) -> None: ...

    @abstractmethod
    def _refuse(self, problem: Problem) -> None: ...

    def on_ready(self, events: int) -> None:
        if events & EVENT_WRITE and self.unsent:
            self._send_unsent()
        if not (events & EVENT_READ and self._is_reading):
            return
        try:
            data = self._socket.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self.abort()
        elif self._ignores_input:
            return
        elif self._session is not None or (self._may_begin_tls and begins_tls(data)):
            self._decrypt(data)
        else:
            self._may_begin_tls = False
            self._on_data(data)

    def _decrypt(self, data: bytes) -> None:
        if self._session is None:
            certificate = self._policy.https_certificate
            context = None if certificate is None else certificate.context
            self._session = TlsSession(self._policy.credentials, accepts=True, https_context=context)
            self.scope[TLS_SESSION] = self._session
        session = self._session
        try:
            plain = session.open(data)
        except ProtocolError as error:
            self._send(session.output())
            self._policy.refusals.record(self.scope["client"], str(error), session)
            self._refuse(Problem(403, "permission_denied", str(error)))
            return
        self._send(session.output())
        self._on_data(plain)
        if session.is_over:
            self.close(lingers=False)

    def _has_disconnected(self) -> bool:
        try:
            return not self._socket.recv(1, MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)

    def _has_unread_data(self) -> bool:
        try:
            return bool(self._socket.recv(1, MSG_PEEK))
        except OSError:
            return False

    def end_if_outdated(self) -> None:
        """Abort the connection if the caller's certificate has expired or was revoked."""
        if self._session is not None and (reason := self._session.why_outdated()):
            self._policy.refusals.record(self.scope["client"], reason, self._session)
            self.abort()

    def write(self, data: bytes) -> None:
        if not self.is_closing:
            self._send(data if self._session is None else self._session.seal(data))

    def _send(self, data: bytes) -> None:
        if self.unsent:
            self.unsent += data
        elif data:
            try:
                sent = self._socket.send(data)
            except OSError:
                sent = 0  # The socket is full or broken. ``_send_unsent`` finds out which.
            if sent < len(data):
                self.unsent = data[sent:]
                self._abort_after(self._limits.unread_ms_max / 1000)
                self._update_events()

    def _send_unsent(self) -> None:
        try:
            self.unsent = self.unsent[self._socket.send(self.unsent) :]
        except BlockingIOError:
            return
        except OSError:
            self.abort()
        if not (self.unsent or self.is_closed):
            self._abort_at = math.inf
            self._update_events()
            if self.is_closing:
                self._linger()
            else:
                self._on_drained()

    def _abort_after(self, seconds: float) -> None:
        self._abort_at = time.monotonic() + seconds
        self.shared.timed.add(cast("Connection", self))

    def set_reading(self, is_reading: bool) -> None:
        """Resume or pause reading. While it is paused, TCP slows the caller down."""
        self._is_reading = is_reading or self._ignores_input
        self._update_events()

    def _update_events(self) -> None:
        events = 0 if self.is_closed else EVENT_READ * self._is_reading | EVENT_WRITE * bool(self.unsent)
        before, self._events = self._events, events
        if events and not before:
            self.shared.selector.register(self._socket, events, self)
        elif before and not events:
            self.shared.selector.unregister(self._socket)
        elif events != before:
            self.shared.selector.modify(self._socket, events, self)

    def close(self, *, lingers: bool = True) -> None:
        """Send what is unsent, half-close the connection, and discard incoming data for ``LINGER_SECONDS``.

        Closing a socket with unread data resets the connection, and the caller may then lose the response.
        """
        if not self.is_closing:
            self.is_closing = self._ignores_input = True
            self.set_reading(True)
            if self._session is not None:
                self._send(self._session.close())
            if lingers and not self.unsent:
                self._linger()
        if not lingers and not self.unsent:
            self.abort()

    def _linger(self) -> None:
        try:
            self._socket.shutdown(SHUT_WR)
        except OSError:
            self.abort()
        else:
            self._abort_after(LINGER_SECONDS)

    def abort(self) -> None:
        """Close the socket now."""
        self.is_closed = self.is_closing = self._ignores_input = True
        self.unsent, self._is_reading = b"", False
        self._update_events()
        self._socket.close()
