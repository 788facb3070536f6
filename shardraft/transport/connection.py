"""One connection: frames in, a bounded outbox out, and an end that is the same whoever caused it."""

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
from shardraft.platform.tcp import unsent_bytes
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession, begins_tls
from shardraft.transport.at_once import read_at_once
from shardraft.transport.flow import NO_SOCKET, RECEIVE_BYTES, Flow, Reading, nothing
from shardraft.transport.sockets import is_cut_off

if TYPE_CHECKING:
    from shardraft.tunnel.websocket import WebSocket

_DRAIN_BYTES_MAX: Final = 1 << 20
_REQUEST_LINE_BYTES_MAX: Final = 8 << 10
_TUNNEL_REQUEST: Final = re.compile(rb"GET \S*/raft[/ ]")

_GONE: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class Readers(Protocol):
    """Calls those who read when there is something to read for them."""

    def add(self, fd: int, read: Callable[[], None]) -> None:
        """Call ``read`` whenever the socket ``fd`` is readable, or at its end."""
        ...

    def remove(self, fd: int) -> None:
        """Call nobody for ``fd`` any more; twice is once."""
        ...

    async def capacity(self) -> None:
        """Wait until more may be read: for streams that are no sockets and read themselves."""
        ...


class Connection:
    """Frames over any stream. One task receives, ``run`` sends; any task may ``send`` and ``close``.

    ``remote`` names the other side for a person. ``send`` queues whole frames and never waits: see ``Flow.send``.
    With ``dialing`` it speaks TLS, as the side that connected. ``websocket`` has completed its handshake on ``stream``.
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
        self._peeked = b""
        self._may_begin_tls = False
        self.send = self._flow.send
        self.timing = timing or TransportConfig()
        self._linger_seconds = self.timing.linger_ms / 1000
        self._unread: list[bytes] = []
        self._body_scope = trio.CancelScope()
        self._writer_ended = trio.Event()
        self._fault: ProtocolError | None = None
        self._acknowledged_bytes = 0
        """All that was sent when the other machine was last seen to have it all."""

    @property
    def bytes_received(self) -> int:
        """Bytes that arrived, whatever they were."""
        return self._flow.bytes_received

    @property
    def bytes_sent(self) -> int:
        """Bytes that were given to the kernel."""
        return self._flow.bytes_sent

    @property
    def incomplete_since(self) -> float | None:
        """The trio time at which the frame that is not complete yet began, or None."""
        return self._flow.incomplete_since

    @property
    def outbox_bytes(self) -> int:
        """Bytes accepted by ``send`` and not given to the kernel yet."""
        return self._flow.outbox_bytes

    @property
    def closing(self) -> bool:
        """Whether nothing more is accepted by ``send``."""
        return self._flow.is_closing

    @property
    def is_plain(self) -> bool:
        """Whether the other side has begun to send without TLS."""
        return self._flow.tls is None and self._flow.bytes_received > 0 and not self._may_begin_tls

    @property
    def tls(self) -> TlsSession | None:
        """None on a plain connection."""
        return self._flow.tls

    async def accept_websocket(self) -> None:
        """Switch to WebSocket if the other side begins with a request for the tunnel. Raises ``ProtocolError``."""
        first = await self._receive_more()
        while b"GET ".startswith(first[:4]) and b"\n" not in first and len(first) < _REQUEST_LINE_BYTES_MAX:
            first += await self._receive_more()
        if _TUNNEL_REQUEST.match(first):
            from shardraft.tunnel.websocket import ServerWebSocket

            self._flow.websocket = ServerWebSocket()
        self._peeked = first

    def ping(self) -> None:
        """Keep an idle WebSocket open at proxies."""
        if (websocket := self._flow.websocket) is not None:
            websocket.ping()
            self.send(b"")

    async def accept_tls(self, credentials: Credentials, turn: Callable[[bytes, bool], Awaitable[None]]) -> None:
        """Shake hands if the other side begins so. Raises ``ProtocolError``.

        Before each step ``turn`` is awaited, with the first bytes and whether these were answered already.
        """
        self._may_begin_tls = True
        first = data = await self._receive_payload()
        sent_before = self.bytes_sent
        if begins_tls(first):
            await turn(first, False)
            more = None if self._socket is None else read_at_once(self._socket.fileno())
            if more == b"":
                self._flow.has_ended = self._flow.is_closing = True  # Nobody to tell, or to wait for.
                raise ProtocolError(ErrorCode.UNAVAILABLE, "closed while its TLS handshake waited")
            self._flow.bytes_received += len(more or b"")
            data += self._flow.unwrap(more or b"")
            self._flow.tls = TlsSession(credentials, accepts=True)
        self._may_begin_tls = False
        self._unread = self._flow.decode(data)
        while self.tls is not None and not self.tls.is_established:
            data = await self._receive_payload()
            await turn(first, self.bytes_sent > sent_before)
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
        """Close if the other side's certificate might not be let in any more; it connects again if it is."""
        if self.tls is not None and (reason := self.tls.why_outdated()):
            self.fail(ProtocolError(ErrorCode.UNAVAILABLE, reason))

    def set_frame_bytes_max(self, frame_bytes_max: int) -> None:
        """The largest frame accepted from here on; small until the hello is over."""
        self._flow.decoder.frame_bytes_max = frame_bytes_max

    async def receive_frames(self) -> list[bytes]:
        """All frames that one receive completes, at least one; [] once the other side is gone.

        Raises ``ProtocolError`` for bytes that are no frames. A frame cut off by the end is dropped.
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
        """The frames that one receive completes, maybe none; None once the other side is gone."""
        try:
            data = await self._receive()
        except _GONE:
            data = b""
        return self._flow.complete(data)

    async def serve_frames(
        self, take: Callable[[list[bytes]], None], readers: Readers, hear: Callable[[], None] = nothing
    ) -> None:
        """Give all frames to ``take``, as they arrive, until the other side is gone; ``readers`` says when to read.

        ``hear`` is called for bytes that complete no frame: they are a sign of life. Raises what the two raised, and
        ``ProtocolError`` for bytes that are no frames.
        """
        if self._unread:
            take(await self.receive_frames())
        if self._socket is not None:
            await _Reader(self._flow, self._socket.fileno(), take, hear, readers).to_the_end()
            return
        while (frames := await self._complete_some()) is not None:
            if frames:
                take(frames)
            else:
                hear()
            await readers.capacity()

    async def _receive(self) -> bytes:
        """What one receive brings; b"" at the end.

        trio tries to read before it waits, and a connection that waits for the next frame has nothing to read
        yet: that attempt, and what handles its failure, cost as much as the receive itself.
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
        """Send what is queued, joined into one write per wake-up, until closed and empty, or broken."""
        flow = self._flow
        try:
            while True:
                while not flow.outbox:
                    if flow.is_closing:
                        return
                    await self._wakeup.park()
                data = flow.take_outbox()
                await self._stream.send_all(data)
                flow.sent(len(data))
        except _GONE:
            flow.has_ended = True
            flow.outbox.clear()
            self.close()
        finally:
            self._writer_ended.set()

    def close(self) -> None:
        """End the connection soon: nothing more is received or accepted, what is queued still leaves.

        It has ``linger_ms`` for that. Under ``run``, the body is cancelled.
        """
        self._flow.is_closing = True
        self._body_scope.cancel()
        self._wakeup.unpark_all()

    def fail(self, fault: ProtocolError, last_words: bytes = b"") -> None:
        """Close because of ``fault``, which ``run`` then raises; ``last_words`` still leave, if there is room."""
        if self._fault is None:
            self._fault = fault
        if last_words:
            self.send(last_words)
        self.close()

    def give_up(self, fault: ProtocolError) -> None:
        """Close at once because of ``fault``: nobody is there to hear what is queued."""
        self._linger_seconds = 0.0
        self.fail(fault)

    def end_if_cut_off(self) -> None:
        """Close if the other machine is gone, and acknowledges nothing any more. Cheap while nothing is sent."""
        socket, sent = self._socket, self._flow.bytes_sent
        if socket is None or sent == self._acknowledged_bytes or self._flow.is_closing:
            return
        if not unsent_bytes(socket.fileno()):
            self._acknowledged_bytes = sent
        elif is_cut_off(socket, self.timing.unacknowledged_ms_max):
            seconds = self.timing.unacknowledged_ms_max / 1000
            text = f"the other machine has acknowledged nothing for {seconds:g} s"
            self.give_up(ProtocolError(ErrorCode.DEADLINE_EXCEEDED, text))

    async def aclose(self) -> None:
        """End the connection at once; what is queued is dropped."""
        self._flow.outbox.clear()
        self.close()
        await self._close_stream()

    async def run(self, body: Callable[[Connection], Awaitable[None]]) -> None:
        """Run ``body`` with the writer beside it; when either ends, send what is queued and close the stream.

        Raises what ``body`` raised, or the ``ProtocolError`` given to ``fail``. A connection that breaks
        is no error: ``receive_frames`` returns [] or the body is cancelled.
        """
        failure: Exception | None = None
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run_writer)
                with self._body_scope:
                    try:
                        await body(self)
                    except Exception as error:  # Raised below, outside the nursery: no ExceptionGroup of one.
                        failure = error
                self.close()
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
        """Say that nothing follows, and swallow what still arrives.

        Closing a TCP socket with unread bytes resets it, and the other side may then never see the
        refusal that was sent last.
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
    """One connection whose frames are read when its ``Readers`` says so, while its task waits for the end."""

    def __init__(
        self,
        flow: Flow,
        fd: int,
        take: Callable[[list[bytes]], None],
        hear: Callable[[], None],
        readers: Readers,
    ) -> None:
        self._flow = flow
        self._take = take
        self._hear = hear
        self._fd = fd
        self._readers = readers
        self._task = trio.lowlevel.current_task()
        self._is_over = False

    async def to_the_end(self) -> None:
        # Not an attribute: it knows this reader, and the two would keep what the connection held until a collection.
        self._readers.add(self._fd, Reading(self._flow, self._take, self._hear, self._end).read)
        await trio.lowlevel.wait_task_rescheduled(self._abandon)

    def _abandon(self, _: Callable[[], object]) -> trio.lowlevel.Abort:
        self._is_over = True
        self._readers.remove(self._fd)
        return trio.lowlevel.Abort.SUCCEEDED

    def _end(self, error: Exception | None) -> None:
        if self._is_over:
            return  # Whoever took the frames closed the connection, before one of them was refused.
        self._is_over = True
        self._readers.remove(self._fd)
        trio.lowlevel.reschedule(self._task, outcome.Value(None) if error is None else outcome.Error(error))
