"""The non-blocking part of a connection: reading, framing, writing, and queueing what the socket does not accept.

This module is compiled, so it has no async functions. Those are in ``Connection``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from shardraft.platform.at_once import read_at_once, write_at_once
from shardraft.requests.pacing import WINDOW_BYTES_MIN, ReplyWindow
from shardraft.tls.session import TlsSession
from shardraft.wire.framing import FrameDecoder

if TYPE_CHECKING:
    from shardraft.tunnel.websocket import WebSocket

RECEIVE_BYTES: Final = 64 << 10
"""Maximum size of one receive from a stream that is not a socket."""
PROGRESS_BYTES: Final = 64 << 10
"""An incomplete frame's timeout restarts each time it grows by this much, so large frames can pass slow links."""
NO_SOCKET: Final = -1
"""Used as the descriptor of a stream that is not a socket, and must be accessed through its own methods."""


class Flow:
    """The byte stream of one connection, on socket ``fd``. With ``NO_SOCKET``, the caller does the I/O.

    ``clock`` returns seconds, and is used to time incomplete frames. ``on_queued`` is called when data is queued for
    the writer.
    """

    def __init__(
        self,
        fd: int,
        frame_bytes_max: int,
        outbox_bytes_max: int,
        clock: Callable[[], float],
        on_queued: Callable[[], object],
    ) -> None:
        self._fd = fd
        self._clock = clock
        self._on_queued = on_queued
        self.decoder = FrameDecoder(frame_bytes_max)
        self.tls: TlsSession | None = None
        self.websocket: WebSocket | None = None
        """The layer outside TLS, if the connection passes through an HTTP proxy."""
        self.bytes_received = 0
        self.bytes_sent = 0
        self.incomplete_since: float | None = None
        self._progress_due = 0
        """The value of ``bytes_received`` at which ``incomplete_since`` is next reset."""
        self.has_ended = False
        """Whether the other side has closed the connection, or it has broken."""
        self.is_closing = False
        """Whether the connection is closing, so that ``send`` rejects all data."""
        self.outbox: list[bytes] = []
        self.outbox_bytes = 0
        """Number of bytes accepted by ``send`` but not yet passed to the kernel, including the write in progress."""
        self.outbox_bytes_max = outbox_bytes_max
        self.window = ReplyWindow(outbox_bytes_max)
        self.on_window_open: Callable[[], object] = nothing
        """Called when a full ``window`` has room again."""
        self._write_began = 0.0
        self._head_bytes = 0
        """The size of the part of the oldest queued data that the kernel accepted at once."""

    def complete(self, data: bytes) -> list[bytes] | None:
        """Process received ``data``, and return the frames that it completes (possibly none).

        Returns None if the other side has closed the connection. Raises ``ProtocolError`` for invalid framing.
        """
        self.bytes_received += len(data)
        websocket = self.websocket
        if websocket is not None and data:
            data = self.unwrap(data)
            if not data and not websocket.close_reason:
                return []
        if not data:
            self.has_ended = True
            self.incomplete_since = None
            return None
        return self.decode(data)

    def unwrap(self, data: bytes) -> bytes:
        """Remove the WebSocket layer, if there is one, and answer its handshake, pings and close."""
        websocket = self.websocket
        if websocket is None:
            return data
        try:
            data = websocket.open(data)
        finally:
            if websocket.has_output:
                self.send(b"")
        return data

    def decode(self, data: bytes) -> list[bytes]:
        """Decrypt ``data``, which has no WebSocket layer, and return the frames that it completes."""
        tls = self.tls
        frames = self.decoder.feed(data if tls is None else self._open(tls, data))
        if not self.decoder.pending_bytes:
            self.incomplete_since = None
        elif frames or self.incomplete_since is None or self.bytes_received >= self._progress_due:
            self.incomplete_since = self._clock()
            self._progress_due = self.bytes_received + PROGRESS_BYTES
        return frames

    def _open(self, tls: TlsSession, data: bytes) -> bytes:
        if tls.is_established:
            return tls.open(data)
        try:
            return tls.open(data)
        finally:
            self.send(b"")  # Send the next handshake message, or the alert that reports its failure.

    def read(self) -> list[bytes] | None:
        """Read the socket once without blocking. Returns the completed frames, or None at the end of the stream."""
        data = read_at_once(self._fd)
        return [] if data is None else self.complete(data)

    def send(self, data: bytes) -> bool:
        """Send or queue one or more complete frames, without blocking.

        Returns False, and queues nothing, if the outbox would exceed ``outbox_bytes_max`` or the connection is closing.
        The caller then drops the frames of a peer (Raft retries), or closes the connection of a client.
        """
        if not self.accepts(len(data)):
            return False
        self.write(data)
        return True

    def accepts(self, size: int) -> bool:
        """Returns whether ``send`` would accept ``size`` bytes."""
        return not self.is_closing and self.outbox_bytes + size <= self.outbox_bytes_max

    def write(self, data: bytes) -> None:
        """Send or queue data that was already accepted, even if the connection has since begun to close."""
        tls = self.tls
        if tls is not None:
            data = tls.seal(data)  # Encrypt only after the capacity check, because a TLS record cannot be dropped.
        websocket = self.websocket
        if websocket is not None:
            data = websocket.seal(data)
        if not self.outbox_bytes and self._fd != NO_SOCKET:
            sent = self._send_at_once(data)
            if sent == len(data):
                if 2 * sent > WINDOW_BYTES_MIN:
                    self.window.transmitted(sent, 0)
                return
            data, self._head_bytes = data[sent:], sent
        self.outbox.append(data)
        self.outbox_bytes += len(data)
        self.window.unsent_bytes = self.outbox_bytes
        self._on_queued()

    def _send_at_once(self, data: bytes) -> int:
        """Write as much as the kernel accepts without blocking, and return the number of bytes written.

        Nearly every frame fits into the socket buffer, and waking the writer task would cost more than the write. On a
        broken connection this returns 0, and the writer then detects the error and closes the connection.
        """
        sent = write_at_once(self._fd, data)
        self.bytes_sent += sent
        return sent

    def take_outbox(self) -> bytes:
        """Remove and return all queued data. It counts towards ``outbox_bytes`` until ``sent`` is called."""
        waiting = self.outbox
        self.outbox = []
        self._write_began = self._clock()
        return waiting[0] if len(waiting) == 1 else b"".join(waiting)

    def sent(self, count: int) -> None:
        """Record that the writer has sent ``count`` bytes from ``take_outbox``."""
        self.outbox_bytes -= count
        self.bytes_sent += count
        window = self.window
        was_full = window.free_bytes <= 0
        window.unsent_bytes = self.outbox_bytes
        window.transmitted(self._head_bytes + count, int((self._clock() - self._write_began) * 1e6))
        self._head_bytes = 0
        if was_full and window.free_bytes > 0:
            self.on_window_open()

    def close_socket(self) -> None:
        """Stop using the descriptor, because the socket is being closed and its number may be reused."""
        self._fd = NO_SOCKET
        self.is_closing = True


def nothing() -> None:
    """A callback that does nothing."""


class Reading:
    """Reads a flow on demand, and passes its frames to ``take``.

    ``on_partial`` is called when bytes arrive without completing a frame. ``on_end`` is called once: with None when the
    other side closes the connection, or with the exception that reading or a callback raised.
    """

    def __init__(
        self,
        flow: Flow,
        take: Callable[[list[bytes]], None],
        on_partial: Callable[[], None],
        on_end: Callable[[Exception | None], None],
    ) -> None:
        self._flow = flow
        self._take = take
        self._on_partial = on_partial
        self._on_end = on_end

    def read(self) -> None:
        """Read the socket once, without blocking."""
        flow = self._flow
        try:
            bytes_before = flow.bytes_received
            frames = flow.read()
            if frames:
                self._take(frames)
            elif flow.bytes_received > bytes_before:
                self._on_partial()
        except Exception as error:
            self._on_end(error)  # The error is raised in the connection's task, not in the main loop.
            return
        if frames is None:
            self._on_end(None)
