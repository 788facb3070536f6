"""What a connection does without waiting: it reads, cuts into frames, writes, and keeps what the socket did not take.

This module is compiled, so nothing in it waits; ``Connection`` is what waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from shardraft.tls.session import TlsSession
from shardraft.transport.at_once import read_at_once, write_at_once
from shardraft.wire.framing import FrameDecoder

if TYPE_CHECKING:
    from shardraft.tunnel.websocket import WebSocket

RECEIVE_BYTES: Final = 64 << 10
"""What one receive of a stream that is no socket takes at most."""
PROGRESS_BYTES: Final = 64 << 10
"""An incomplete frame that grew by so much counts as begun anew: on a slow line a large one may take its time."""
NO_SOCKET: Final = -1
"""In place of a descriptor, for a stream that only its own methods read and write."""


class Flow:
    """The bytes of one connection, over the socket ``fd`` or, with ``NO_SOCKET``, over a stream that others serve.

    ``clock`` tells in seconds when an incomplete frame began; ``on_queued`` is called when bytes wait for the writer.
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
        """At so many bytes received the incomplete frame has grown enough."""
        self.has_ended = False
        """The other side is gone."""
        self.is_closing = False
        """Nothing more is accepted."""
        self.outbox: list[bytes] = []
        self.outbox_bytes = 0
        """Bytes accepted and not given to the kernel yet, those that the writer has taken included."""
        self.outbox_bytes_max = outbox_bytes_max

    def complete(self, data: bytes) -> list[bytes] | None:
        """The frames that ``data`` completes, maybe none; None when it says that the other side is gone.

        Raises ``ProtocolError`` for bytes that are no frames.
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
        """The frames that unwrapped ``data`` completes."""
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
            self.send(b"")  # The next step of the handshake, or why it failed.

    def read(self) -> list[bytes] | None:
        """What ``complete`` says of one read of the socket, which does not wait."""
        data = read_at_once(self._fd)
        return [] if data is None else self.complete(data)

    def send(self, data: bytes) -> bool:
        """Queue one or several whole frames; never waits.

        False, and nothing queued, when more than ``outbox_bytes_max`` bytes would wait or the connection
        is closing: a peer's frames are then lost (Raft sends again), a client is to be closed.
        """
        if self.is_closing or self.outbox_bytes + len(data) > self.outbox_bytes_max:
            return False
        tls = self.tls
        if tls is not None:
            data = tls.seal(data)  # Only now that there is room: what is sealed cannot be dropped.
        websocket = self.websocket
        if websocket is not None:
            data = websocket.seal(data)
        if not self.outbox_bytes and self._fd != NO_SOCKET:
            sent = self._send_at_once(data)
            if sent == len(data):
                return True
            data = data[sent:]
        self.outbox.append(data)
        self.outbox_bytes += len(data)
        self._on_queued()
        return True

    def _send_at_once(self, data: bytes) -> int:
        """Give the kernel what it takes without waiting; how many bytes that was.

        Nearly every frame fits the socket's buffer, and waking the writer for it would cost more than the write.
        A broken connection takes nothing: the writer finds out and ends it.
        """
        sent = write_at_once(self._fd, data)
        self.bytes_sent += sent
        return sent

    def take_outbox(self) -> bytes:
        """All that waits, joined; it counts as waiting until ``sent`` says that it left."""
        waiting = self.outbox
        self.outbox = []
        return waiting[0] if len(waiting) == 1 else b"".join(waiting)

    def sent(self, count: int) -> None:
        """So many bytes that the writer took have left."""
        self.outbox_bytes -= count
        self.bytes_sent += count

    def close_socket(self) -> None:
        """The socket is closed, and its number may soon be another's."""
        self._fd = NO_SOCKET
        self.is_closing = True


def nothing() -> None:
    """For those whom bytes without a whole frame tell nothing."""


class Reading:
    """Has the frames of a flow taken when it is called, and says once how that ended.

    ``hear`` is called for bytes that complete no frame. ``on_end`` hears None when the other side is gone, and else
    what reading, ``take`` or ``hear`` raised.
    """

    def __init__(
        self,
        flow: Flow,
        take: Callable[[list[bytes]], None],
        hear: Callable[[], None],
        on_end: Callable[[Exception | None], None],
    ) -> None:
        self._flow = flow
        self._take = take
        self._hear = hear
        self._on_end = on_end

    def read(self) -> None:
        """Read once, without waiting."""
        flow = self._flow
        try:
            bytes_before = flow.bytes_received
            frames = flow.read()
            if frames:
                self._take(frames)
            elif flow.bytes_received > bytes_before:
                self._hear()
        except Exception as error:
            self._on_end(error)  # It is the connection's, and raised in its task.
            return
        if frames is None:
            self._on_end(None)
