"""The connection to one endpoint, on a non-blocking socket. The thread that is driving the core performs its I/O.

All bytes go through ``_write`` and ``_read``, except while the fast path uses the connection's ``Channel``.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any

from shardraft.config import CLIENT_FRAME_BYTES_MAX
from shardraft.errors import ProtocolError
from shardraft.platform.names import SLOW_LOOKUP_SECONDS
from shardraft.platform.polling import READABLE, WRITABLE, unpatched
from shardraft.platform.tcp import CONNECT_STARTED, NO_SIGPIPE, unsent_bytes
from shardraft.tls.session import TlsSession
from shardraft.types import NEVER_US, Endpoint
from shardraft.wire.client import decode_reply
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import HELLO_BYTES_MAX
from shardraft.wire.send_queue import SendQueue
from shardraft_router.blocking.fast_path import Channel, Transfer
from shardraft_router.runtime.dialing import Destination, Session
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import CONNECT_SECONDS_MAX, RECEIVE_BYTES, why_failed

if TYPE_CHECKING:
    from shardraft_router.blocking.driver import BlockingDriver


class _Progress(Enum):
    DOWN = "waits for the next attempt"
    RESOLVING = "waits for the addresses of a name"
    GREETING = "waits for the connection and the host's hello"
    UP = "serves"


class _NameLookup:
    """Resolves the address of a destination, and stores the result or the error in ``found``.

    Numeric addresses and localhost are resolved immediately. A DNS query can take arbitrarily long, so other names are
    resolved in a separate thread, which then calls ``done``.
    """

    def __init__(self, destination: Destination, driver: BlockingDriver, done: Callable[[], None]) -> None:
        self.found: list[Any] | OSError | None = None
        endpoint = destination.address
        is_local = endpoint.host == "localhost"
        found = self._resolve(unpatched(socket, "getaddrinfo"), endpoint, 0 if is_local else socket.AI_NUMERICHOST)
        if is_local or not isinstance(found, socket.gaierror):
            self.found = found
            return

        def look_up() -> None:
            self.found = self._resolve(socket.getaddrinfo, endpoint, 0)
            done()

        driver.start_thread("shardraft-lookup", look_up, otherwise=look_up)

    def _resolve(self, resolve: Callable[..., list[Any]], address: Endpoint, flags: int) -> list[Any] | OSError:
        try:
            return resolve(address.host, address.port, type=socket.SOCK_STREAM, flags=flags)
        except OSError as error:
            return error
        except ValueError:
            return OSError("the address is not usable")


class PolledConnection:
    """A ``Connection`` on a non-blocking socket that the blocking driver polls.

    The driver must call ``ready`` when the poll reports one of ``events`` on ``socket``, and ``tick`` before each wait.
    """

    def __init__(self, endpoint: str, driver: BlockingDriver, wake: Callable[[], None]) -> None:
        self.endpoint = endpoint
        self.socket: socket.socket | None = None
        self.due_us = 0
        """The time of the next attempt to connect, or the deadline of the current one; ``NEVER_US`` once connected."""
        self._driver = driver
        self._wake = wake
        self._progress = _Progress.DOWN
        self._failures = 0
        self._layers: Session | None = None
        self._lookup: _NameLookup | None = None
        self._destination: Destination | None = None
        self._addresses: list[Any] = []
        self._unsent = bytearray()
        self._queue = SendQueue()
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._channel: Channel | None = None
        """Set while the connection is established, unless it passes through a tunnel."""

    @property
    def events(self) -> int:
        return READABLE | WRITABLE if self._unsent else READABLE

    @property
    def only_reads(self) -> bool:
        """Whether the connection is established and has nothing left to send."""
        return self._progress is _Progress.UP and not self._unsent

    def send(self, frames: bytes, now_us: int) -> None:
        assert self._progress is _Progress.UP, f"{self.endpoint} is not connected"
        if self._layers is not None:
            frames = self._layers.seal(frames)
        self._unsent += frames
        self._queue.sent(len(frames), now_us)
        try:
            self._write()
        except OSError:
            pass  # The driver is in the middle of handling the core's output. The next poll detects a broken socket.

    def idle_channel(self) -> Channel | None:
        """Return the channel for the fast path; None if there is none, or a frame is partly sent or received."""
        return None if self._unsent or self._decoder.pending_bytes else self._channel

    def continue_sending(self, transfer: Transfer, sent_us: int) -> None:
        """Send what the fast path has not sent of ``transfer``."""
        if transfer.unsealed:
            self.send(transfer.unsealed, sent_us)
        else:
            self._unsent += transfer.outgoing[transfer.sent_bytes :]
            self._queue.sent(len(transfer.outgoing), sent_us)
        self._driver.count_sent(len(transfer.outgoing or transfer.unsealed), sent_us)

    def continue_receiving(self, transfer: Transfer) -> None:
        """Handle the bytes that the fast path has read."""
        if transfer.received and transfer.channel is self._channel:
            try:
                self._plaintext_received(b"".join(transfer.received))
            except ProtocolError as error:
                self._fail(why_failed(error))

    def reconnect(self, reason: str) -> None:
        """Replace a connection that is unusable through no fault of the host, without a backoff or a warning."""
        self.close()
        self.due_us = 0
        self._driver.core.host_disconnected(self.endpoint, now_us(), reason)

    def poll_send_queue(self, now_us: int) -> tuple[int, int] | None:
        if self.socket is None or self._progress is not _Progress.UP:
            return None
        return self._queue.poll(len(self._unsent) + unsent_bytes(self.socket.fileno()), now_us)

    @property
    def has_backlog(self) -> bool:
        return self._progress is _Progress.UP and self._queue.has_backlog

    def drop(self) -> None:
        self.close()
        self._failures += 1
        self.due_us = now_us() + round(self._driver.retry_seconds(self._failures, self.endpoint) * 1e6)

    def close(self) -> None:
        if self.socket is not None:
            self.socket.close()
        self.socket, self._progress, self.due_us = None, _Progress.DOWN, NEVER_US
        self._channel = None
        # Replace the buffer instead of clearing it. If the process forked while another thread was sending, the old
        # buffer stays locked forever in the child.
        self._unsent = bytearray()

    def resume(self, now: int) -> None:
        """Restart an attempt to connect that timed out while no thread was polling the sockets.

        That timeout does not count as a failure.
        """
        if self._progress is not _Progress.UP and now >= self.due_us:
            self.close()
            self.due_us = now

    def hurry(self) -> None:
        """Skip the backoff before the next attempt to connect."""
        if self._progress is _Progress.DOWN:
            self.due_us = 0

    def tick(self, now: int) -> None:
        if now >= self.due_us:
            if self._progress is _Progress.GREETING:
                self._fail(f"no answer within {CONNECT_SECONDS_MAX:g} s")
                return
            if self._progress is _Progress.RESOLVING and self._destination is not None:
                self._driver.lookup_is_slow(self, self._destination.address.host)
            self._progress, self.due_us = _Progress.RESOLVING, now + round(SLOW_LOOKUP_SECONDS * 1e6)
            if self._lookup is None:  # A slow lookup is not restarted.
                try:
                    self._destination = self._driver.destinations.of(self.endpoint)
                except OSError as error:
                    self._fail(why_failed(error))
                    self._driver.restart_local_host()
                    return
                if self._destination.connected is not None:
                    self._greet(self._destination.connected)
                    return
                self._lookup = _NameLookup(self._destination, self._driver, self._wake)
        if self._progress is _Progress.RESOLVING and self._lookup is not None and self._lookup.found is not None:
            found, self._lookup = self._lookup.found, None
            if isinstance(found, OSError):
                self._fail(why_failed(found))
            else:
                self._addresses = found
                self._dial()

    def ready(self, events: int) -> None:
        try:
            if events & ~WRITABLE:
                self._data_received(self._read())
            if events & WRITABLE and self._unsent:
                self._write()
        except BlockingIOError:
            pass
        except (OSError, ProtocolError) as error:
            self._fail(why_failed(error))

    def _write(self) -> None:
        assert self.socket is not None
        del self._unsent[: self.socket.send(self._unsent, NO_SIGPIPE)]

    def _read(self) -> bytes:
        assert self.socket is not None
        size = self.socket.recv_into(self._buffer)
        if not size:
            raise ConnectionError("the host closed the connection")
        return bytes(self._buffer[:size])

    def _open(self, layers: Session, data: bytes) -> bytes:
        # This address responded, so do not try the others: their errors would hide why a certificate was rejected.
        self._addresses = []
        try:
            return layers.open(data)
        finally:
            if step := layers.output():
                self._unsent += step
                with suppress(OSError):
                    self._write()

    def _data_received(self, data: bytes) -> None:
        self._plaintext_received(data if self._layers is None else self._open(self._layers, data))

    def _plaintext_received(self, data: bytes) -> None:
        frames = self._decoder.feed(data)
        if self._progress is _Progress.UP:
            if frames:
                self._driver.received(self, [decode_reply(frame) for frame in frames])
            else:
                self._driver.bytes_received(self)
        elif frames:
            host, tier = self._driver.check_hello_reply(self.endpoint, frames[0], self._layers)
            self._progress, self.due_us, self._failures = _Progress.UP, NEVER_US, 0
            self._decoder, self._queue = FrameDecoder(CLIENT_FRAME_BYTES_MAX), SendQueue()
            if self.socket is not None and isinstance(self._layers, TlsSession | None):
                self._channel = Channel(self.endpoint, self.socket.fileno(), self._layers)
            self._driver.connected(self, host, tier)

    def _greet(self, connected: socket.socket) -> None:
        """Begin the hello exchange on a connected socket that needs no TLS."""
        self.socket, self._layers, self._addresses = connected, None, []
        self._progress, self.due_us = _Progress.GREETING, now_us() + round(CONNECT_SECONDS_MAX * 1e6)
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        self._unsent += self._driver.hello()

    def _dial(self) -> None:
        family, kind, protocol, _, address = self._addresses.pop(0)
        self.close()
        self._progress, self.due_us = _Progress.GREETING, now_us() + round(CONNECT_SECONDS_MAX * 1e6)
        self._decoder = FrameDecoder(HELLO_BYTES_MAX)
        assert self._destination is not None
        try:
            layers = self._layers = self._destination.begin_session()
            self._unsent += self._driver.hello() if layers is None else layers.seal(self._driver.hello())
            self.socket = socket.socket(family, kind, protocol)
            self.socket.setblocking(False)
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if (code := self.socket.connect_ex(address)) not in CONNECT_STARTED:
                raise OSError(code, os.strerror(code))
        except OSError as error:
            self._fail(why_failed(error))

    def _fail(self, reason: str) -> None:
        if self._progress is _Progress.GREETING and self._addresses:
            self._dial()
        else:
            self.drop()
            self._driver.disconnected(self, reason)
