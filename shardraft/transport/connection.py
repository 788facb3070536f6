"""One framed connection with a bounded outbox. It shuts down in the same way whichever side closes it."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

import outcome
import trio
from trio.abc import HalfCloseableStream, Stream

from shardraft.config import TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.platform.at_once import read_at_once
from shardraft.platform.tcp import unsent_bytes
from shardraft.requests.pacing import ReplyWindow
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import NO_HOLDER, TlsSession, begins_tls
from shardraft.transport.compression import CompressionPacer, CompressionQueue
from shardraft.transport.flow import NO_SOCKET, RECEIVE_BYTES, Flow, Reading, nothing
from shardraft.transport.sockets import is_cut_off, reset_on_close, shorten_keepalive

if TYPE_CHECKING:
    from shardraft.tunnel.websocket import WebSocket

_DRAIN_BYTES_MAX: Final = 1 << 20
_REQUEST_LINE_BYTES_MAX: Final = 8 << 10
_TUNNEL_REQUEST: Final = re.compile(rb"GET \S*/raft[/ ]")

_GONE: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


def is_tunnel_request(first_bytes: bytes) -> bool:
    return _TUNNEL_REQUEST.match(first_bytes) is not None


class Readers(Protocol):
    """A registry that calls a reader whenever its socket has data."""

    def add(self, fd: int, read: Callable[[], None]) -> None:
        """Call ``read`` whenever socket ``fd`` is readable or closed by the peer."""
        ...

    def remove(self, fd: int) -> None:
        """Unregister ``fd``. Idempotent."""
        ...

    async def capacity(self) -> None:
        """Wait until more frames may be read. This is the backpressure for streams that are not sockets."""
        ...


class Connection:
    """Sends and receives frames over any stream. One task receives, and any task may call ``send`` and ``close``.

    ``send`` queues complete frames without blocking (see ``Flow.send``), and ``run`` writes them. ``remote`` names the
    other side in logs and errors. With ``dialing``, the connection uses TLS as the client. ``websocket``, if given,
    must have completed its handshake on ``stream``. ``first_bytes`` were already read from ``stream``.
    """

    def __init__(
        self,
        stream: Stream,
        *,
        frame_bytes_max: int,
        outbox_bytes_max: int,
        timing: TransportConfig | None = None,
        remote: str = "",
        dialing: Credentials | None = None,
        websocket: WebSocket | None = None,
        first_bytes: bytes = b"",
    ) -> None:
        self.remote = remote
        self._stream = stream
        self._socket = stream.socket if isinstance(stream, trio.SocketStream) else None
        fd = NO_SOCKET if self._socket is None else self._socket.fileno()
        self._wakeup = trio.lowlevel.ParkingLot()
        self._flow = Flow(fd, frame_bytes_max, outbox_bytes_max, trio.current_time, self._wakeup.unpark)
        if dialing is not None:
            self._flow.tls = TlsSession(dialing)
        self._flow.websocket = websocket
        self._peeked = first_bytes
        self._may_begin_tls = False
        self.send = self._flow.send
        self._compression: CompressionQueue | None = None
        self.timing = timing or TransportConfig()
        self._linger_seconds = self.timing.linger_ms / 1000
        self._unread: list[bytes] = []
        self._body_scope = trio.CancelScope()
        self._linger_scope: trio.CancelScope | None = None
        self._writer_ended = trio.Event()
        self._fault: ProtocolError | None = None
        self._acknowledged_bytes = 0
        """The value of ``bytes_sent`` when the kernel last had no unacknowledged data."""

    @property
    def bytes_received(self) -> int:
        """Total number of bytes received, including incomplete frames."""
        return self._flow.bytes_received

    @property
    def bytes_sent(self) -> int:
        """Total number of bytes passed to the kernel."""
        return self._flow.bytes_sent

    @property
    def incomplete_since(self) -> float | None:
        """The trio time at which the incomplete frame began or last made enough progress, or None if there is none."""
        return self._flow.incomplete_since

    @property
    def outbox_bytes(self) -> int:
        """Number of bytes accepted by ``send`` but not yet passed to the kernel."""
        return self._flow.outbox_bytes + (0 if self._compression is None else self._compression.queued_bytes)

    @property
    def is_closing(self) -> bool:
        return self._flow.is_closing

    @property
    def is_plain(self) -> bool:
        """Whether the other side has begun to send without TLS."""
        return self._flow.tls is None and self._flow.bytes_received > 0 and not self._may_begin_tls

    @property
    def tls(self) -> TlsSession | None:
        """The TLS session, or None on a plain connection."""
        return self._flow.tls

    @property
    def holder(self) -> tuple[str | None, str | None]:
        """The common name and serial number of the other side's certificate, for the log."""
        return NO_HOLDER if self.tls is None else self.tls.holder

    def reply_window(self, on_open: Callable[[], object]) -> ReplyWindow:
        """Return the window for large replies, and call ``on_open`` whenever it has room again."""
        self._flow.on_window_open = on_open
        return self._flow.window

    def start_compressing(self, pacer: CompressionPacer) -> None:
        """Compress all further frames. This replaces ``send``, so call it before passing that function on."""
        self._compression = CompressionQueue(self._flow, pacer, self._wakeup.unpark)
        self.send = self._compression.send

    async def accept_websocket(self) -> None:
        """Switch to WebSocket if the other side begins with a request for the tunnel. Raises ``ProtocolError``."""
        first = await self._receive_more()
        while b"GET ".startswith(first[:4]) and b"\n" not in first and len(first) < _REQUEST_LINE_BYTES_MAX:
            first += await self._receive_more()
        if is_tunnel_request(first):
            from shardraft.tunnel.websocket import ServerWebSocket

            self._flow.websocket = ServerWebSocket()
        self._peeked = first

    def ping(self) -> None:
        """Send a WebSocket ping, if the connection uses WebSocket, so that proxies do not close it as idle."""
        if (websocket := self._flow.websocket) is not None:
            websocket.ping()
            self._flow.send(b"")

    async def accept_tls(self, credentials: Credentials, wait_for_slot: Callable[[bytes], Awaitable[None]]) -> None:
        """Perform the TLS handshake if the other side begins one. Raises ``ProtocolError``.

        ``wait_for_slot`` is awaited before each handshake step, with the connection's first bytes.
        """
        self._may_begin_tls = True
        first = data = await self._receive_payload()
        if begins_tls(first):
            await wait_for_slot(first)
            more = None if self._socket is None else read_at_once(self._socket.fileno())
            if more == b"":
                # The peer is gone, so skip the error reply and the drain.
                self._flow.has_ended = self._flow.is_closing = True
                raise ProtocolError(ErrorCode.UNAVAILABLE, "closed while its TLS handshake waited")
            self._flow.bytes_received += len(more or b"")
            data += self._flow.unwrap(more or b"")
            self._flow.tls = TlsSession(credentials, accepts=True)
        self._may_begin_tls = False
        self._unread = self._flow.decode(data)
        while self.tls is not None and not self.tls.is_established:
            data = await self._receive_payload()
            await wait_for_slot(first)
            self._unread = self._flow.decode(data)

    async def _receive_payload(self) -> bytes:
        while True:
            data = await self._receive_more()
            self._flow.bytes_received += len(data)
            if payload := self._flow.unwrap(data):
                return payload

    async def _receive_more(self) -> bytes:
        with suppress(*_GONE):
            if data := await self._receive():
                return data
        raise ProtocolError(ErrorCode.UNAVAILABLE, "closed before it said hello")

    def end_if_outdated(self) -> None:
        """Close the connection if the peer's certificate may have become invalid.

        If it is valid, the peer reconnects.
        """
        for layer in (self.tls, self._flow.websocket):
            if layer is not None and (reason := layer.why_outdated()):
                self.fail(ProtocolError(ErrorCode.UNAVAILABLE, reason))

    def set_frame_bytes_max(self, frame_bytes_max: int) -> None:
        """Set the size limit for received frames. The limit is small until the hello is accepted."""
        self._flow.decoder.frame_bytes_max = frame_bytes_max

    async def receive_frames(self) -> list[bytes]:
        """Wait for at least one complete frame and return all that are available, or [] once the connection is closed.

        Raises ``ProtocolError`` for invalid framing. An incomplete frame at the end of the stream is dropped.
        """
        if self._unread:
            frames, self._unread = self._unread, []
            return frames
        while True:
            completed = await self._complete_some()
            if completed is None:
                return []
            if completed:
                return completed

    async def _complete_some(self) -> list[bytes] | None:
        """Receive once, and return the frames that this completes (possibly none), or None if the stream has ended."""
        try:
            data = await self._receive()
        except _GONE:
            data = b""
        return self._flow.complete(data)

    async def serve_frames(
        self, take: Callable[[list[bytes]], None], readers: Readers, on_partial: Callable[[], None] = nothing
    ) -> None:
        """Pass received frames to ``take`` until the other side closes the connection. ``readers`` schedules the reads.

        ``on_partial`` is called when bytes arrive without completing a frame, because they still show that the peer is
        alive. Raises ``ProtocolError`` for invalid framing, and propagates errors from both callbacks.
        """
        if self._unread:
            take(await self.receive_frames())
        if self._socket is not None:
            await _Reader(self._flow, self._socket.fileno(), take, on_partial, readers).run_until_closed()
            return
        while (frames := await self._complete_some()) is not None:
            if frames:
                take(frames)
            else:
                on_partial()
            await readers.capacity()

    async def _receive(self) -> bytes:
        """Receive some bytes, or return b"" at the end of the stream.

        This waits for the socket before reading. trio would try to read first, which usually fails between frames, and
        the failed attempt costs as much as the receive itself.
        """
        if self._peeked:
            first, self._peeked = self._peeked, b""
            return first
        socket = self._socket
        if socket is None:
            return bytes(await self._stream.receive_some(RECEIVE_BYTES))
        while True:
            await trio.lowlevel.wait_readable(socket)
            data = read_at_once(socket.fileno())
            if data is not None:
                return data

    def unread(self, frames: list[bytes]) -> None:
        """Put back frames that the next ``receive_frames`` is to return first."""
        assert not self._unread, "frames were put back twice"
        self._unread = frames

    async def run_writer(self) -> None:
        """Write the queued data, in one write per wake-up, until the connection is closed and drained, or breaks."""
        flow = self._flow
        try:
            while True:
                while not flow.outbox:
                    if self._compression is not None and self._compression.queued_bytes:
                        await self._compression.write_block()
                    elif flow.is_closing:
                        return
                    else:
                        await self._wakeup.park()
                data = flow.take_outbox()
                await self._stream.send_all(data)
                flow.sent(len(data))
                del data  # Otherwise each idle connection would keep its last large reply in memory.
        except _GONE:
            flow.has_ended = True
            flow.outbox.clear()
            self.close()
        finally:
            self._writer_ended.set()

    def close(self) -> None:
        """Start a graceful close: stop receiving, reject further sends, and cancel the body of ``run``.

        Data that is already queued is still sent, for up to ``linger_ms``.
        """
        self._flow.is_closing = True
        self._body_scope.cancel()
        self._wakeup.unpark_all()

    def fail(self, fault: ProtocolError, final_frame: bytes = b"") -> None:
        """Close the connection, and make ``run`` raise ``fault``. ``final_frame`` is sent first if the outbox has
        capacity.
        """
        if self._fault is None:
            self._fault = fault
        if final_frame:
            self.send(final_frame)
        self.close()

    def give_up(self, fault: ProtocolError) -> None:
        """Like ``fail``, but do not wait for queued data to be sent."""
        self._linger_seconds = 0.0
        self.fail(fault)
        if self._linger_scope is not None:
            self._linger_scope.cancel()

    def reset(self, reason: str) -> None:
        """Like ``give_up``, but also discard the data in the kernel, because the peer is unresponsive.

        After a normal close, the kernel keeps retransmitting that data. If only the opposite direction is cut, the peer
        receives those packets, and keeps its end open for up to 45 seconds.
        """
        if self._socket is not None:
            reset_on_close(self._socket)
        self.give_up(ProtocolError(ErrorCode.DEADLINE_EXCEEDED, reason))

    def probe_while_idle(self) -> None:
        """Apply ``unacknowledged_ms_max`` also while nothing is sent.

        This is for connections between hosts, because a host takes an open connection as a sign that its peer is alive.
        """
        if self._socket is not None:
            shorten_keepalive(self._socket, self.timing.unacknowledged_ms_max)

    def end_if_cut_off(self) -> None:
        """Close the connection if the peer's machine has stopped sending TCP acknowledgements.

        This is cheap while nothing is being sent.
        """
        socket, sent = self._socket, self._flow.bytes_sent
        if socket is None or sent == self._acknowledged_bytes or self._flow.is_closing:
            return
        if not unsent_bytes(socket.fileno()):
            self._acknowledged_bytes = sent
        elif is_cut_off(socket, self.timing.unacknowledged_ms_max):
            seconds = self.timing.unacknowledged_ms_max / 1000
            self.reset(f"the other machine has acknowledged nothing for {seconds:g} s")

    async def aclose(self) -> None:
        """Close the connection immediately, and drop the queued data."""
        self._flow.outbox.clear()
        self.close()
        await self._close_stream()

    async def run(self, body: Callable[[Connection], Awaitable[None]]) -> None:
        """Run ``body`` and the writer concurrently. When either ends, send the queued data and close the stream.

        Raises the exception from ``body``, or the ``ProtocolError`` given to ``fail``. A broken connection is not an
        error: ``receive_frames`` returns [], or the body is cancelled.
        """
        failure: Exception | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run_writer)
                with self._body_scope:
                    try:
                        await body(self)
                    except Exception as error:  # Raised outside the nursery, to avoid an ExceptionGroup.
                        failure = error
                self.close()
                self._linger_scope = nursery.cancel_scope
                nursery.cancel_scope.deadline = trio.current_time() + self._linger_seconds
                await self._writer_ended.wait()
                await self._drain()
        finally:
            await self._close_stream()
        failure = failure or self._fault
        if failure is not None:
            raise failure

    async def _close_stream(self) -> None:
        self._flow.close_socket()
        await trio.aclose_forcefully(self._stream)

    async def _drain(self) -> None:
        """Send EOF, and discard the data that still arrives.

        Closing a TCP socket with unread data resets the connection, and the other side might then never see the final
        error reply.
        """
        if self._flow.has_ended or not isinstance(self._stream, HalfCloseableStream):
            return
        swallowed = 0
        with suppress(*_GONE):
            await self._stream.send_eof()
            while swallowed < _DRAIN_BYTES_MAX:
                data = await self._stream.receive_some(RECEIVE_BYTES)
                if not data:
                    return
                swallowed += len(data)


class _Reader:
    """Registers a connection's socket with ``Readers``, and suspends the connection's task until reading ends."""

    def __init__(
        self,
        flow: Flow,
        fd: int,
        take: Callable[[list[bytes]], None],
        on_partial: Callable[[], None],
        readers: Readers,
    ) -> None:
        self._flow = flow
        self._take = take
        self._on_partial = on_partial
        self._fd = fd
        self._readers = readers
        self._task = trio.lowlevel.current_task()
        self._is_over = False

    async def run_until_closed(self) -> None:
        # Do not store the Reading on self: it refers to this object, and the cycle would keep the connection's buffers
        # alive until the next garbage collection.
        self._readers.add(self._fd, Reading(self._flow, self._take, self._on_partial, self._end).read)
        await trio.lowlevel.wait_task_rescheduled(self._abandon)

    def _abandon(self, _: Callable[[], object]) -> trio.lowlevel.Abort:
        self._is_over = True
        self._readers.remove(self._fd)
        return trio.lowlevel.Abort.SUCCEEDED

    def _end(self, error: Exception | None) -> None:
        if self._is_over:
            return  # The ``take`` callback closed the connection before it raised, so the task is already rescheduled.
        self._is_over = True
        self._readers.remove(self._fd)
        trio.lowlevel.reschedule(self._task, outcome.Value(None) if error is None else outcome.Error(error))
