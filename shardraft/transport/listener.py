"""Accepts connections and serves each in its own task, so that an error on one never affects another.

See docs/internals/protocol.md, "Promises".
"""

from __future__ import annotations

import errno
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Final, NoReturn, TypeAlias

import trio

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests import ErrorReply
from shardraft.tls.credentials import Credentials
from shardraft.transport.accept_queue import AcceptQueue
from shardraft.transport.budget import CountingListener
from shardraft.transport.compression import CompressionPacer
from shardraft.transport.connection import Connection
from shardraft.transport.flow import nothing
from shardraft.transport.handshake import (
    Admission,
    TlsAcceptor,
    encoded_refusal,
    encoded_reply_to,
    gets_compression,
    refuse,
    shake_hands_as_server,
)
from shardraft.transport.local_listeners import OwnerListener
from shardraft.transport.log_events import ClientCertificateEnds, ConnectionRefused, HandlerFailed, Record
from shardraft.transport.pacing import HandshakePacer, never_idle
from shardraft.transport.pools import ConnectionPools, handshakes_per_pass, inbound_sockets_max
from shardraft.transport.sockets import ACCEPTS_PER_PASS, EagerListener, remote_name, tune
from shardraft.wire.client import encode_reply, refusal_of
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, HelloReply, Role

Handler: TypeAlias = Callable[[Connection, Hello], Awaitable[None]]
"""Serves one connection whose hello was accepted. The handler is cancelled if the connection closes first."""

_REPLY_REUSE_SECONDS: Final = 0.01
"""How long the reply to a half-closed client is reused for equal hellos. Encoding it costs more than an accept."""
_CAPACITY_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
_CAPACITY_RETRY_SECONDS: Final = 0.1


class Listener:
    """Serves inbound connections: ``admit`` checks each hello, and ``handle`` then serves the connection.

    ``Limits`` bounds the number of connections and the sizes of frames and outboxes. ``TransportConfig`` has the
    timeouts for the hello and for a frame. A ``ProtocolError`` from ``handle`` is sent to a client before its
    connection is closed. Any other exception is a bug, but still closes only that connection.
    """

    def __init__(
        self,
        admit: Admission,
        handle: Handler,
        *,
        limits: Limits,
        timing: TransportConfig,
        record: Record,
        tls: TlsAcceptor | None = None,
        gateway: Credentials | None = None,
        loop_idle_us: Callable[[], int] = never_idle,
    ) -> None:
        self._admit = admit
        self._tls = tls
        self._handle = handle
        self._limits = limits
        self._timing = timing
        self._record = record
        self._accepting = trio.CancelScope()
        self._connections: dict[int, Connection] = {}
        self._clients: set[Connection] = set()
        self._owners: set[Connection] = set()
        """The connections from an ``OwnerListener``, which need no TLS."""
        self._accepted = 0
        sizes = limits.connections_max, limits.reserved_connections_max, timing.refusals_max
        self.pools = ConnectionPools(*sizes, gateway)
        self._sockets_max = inbound_sockets_max(*sizes)
        self.pacer = HandshakePacer(handshakes_per_pass(timing.refusals_max), loop_idle_us)
        self._compression_pacer = CompressionPacer()
        self.abandoned_total = 0
        """The number of connections that the other side closed before their handshakes began."""
        self._start_handler: Callable[[trio.abc.Stream, bytes, bool], None]
        """Set by ``serve``. The arguments are the stream, its first bytes, and whether it is the owner's."""
        self._replies: dict[Hello, bytes] = {}
        """The recent results of ``reply_to_half_closed``."""
        self._replies_expire = -math.inf

    @property
    def plain_connections(self) -> int:
        """The number of connections over the network that do not use TLS."""
        return sum(each.is_plain and each not in self._owners for each in self._connections.values())

    async def serve(
        self,
        listeners: Sequence[trio.abc.Listener[trio.abc.Stream]],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and serve until ``stop`` or cancellation; closes the listeners. Returns once all connections ended."""
        # Each listener counts a socket while it waits, and idle listeners must not block the busy one.
        free = trio.Semaphore(self._sockets_max + len(listeners) - 1)
        counting = [CountingListener(_batching(listener), free) for listener in listeners]
        async with trio.open_nursery() as handlers:
            # All listeners share their budgets, so any of them can release a socket.
            release = counting[0].release if counting else nothing
            self._start_handler = lambda *arguments: handlers.start_soon(self._serve_counted, release, *arguments)
            with self._accepting, closing(AcceptQueue(self.pacer, self, release)) as queue:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._poll_forever)
                    nursery.start_soon(self.pacer.run)
                    for listener, each in zip(listeners, counting, strict=True):
                        nursery.start_soon(self._accept_forever, each, queue, isinstance(listener, OwnerListener))
                    task_status.started()

    async def _accept_forever(self, listener: CountingListener, queue: AcceptQueue, is_owner: bool) -> NoReturn:
        share = self.pacer.share
        async with listener:
            while True:
                for _ in range(ACCEPTS_PER_PASS):
                    stream = await _accept(listener)
                    began = trio.current_time()
                    if is_owner or not isinstance(stream, trio.SocketStream):
                        self._start_handler(stream, b"", is_owner)
                    else:
                        queue.add(stream)
                    if listener.is_full:
                        queue.make_room()
                    share.charge_since(began)
                await share.wait()

    def begin_handshake(self, stream: trio.SocketStream, first_bytes: bytes) -> None:
        self._start_handler(stream, first_bytes, False)

    def reply_to_half_closed(self, hello: Hello) -> bytes:
        if self._tls is not None and not self._tls.takes_plain:
            return b""
        now = trio.current_time()
        if now >= self._replies_expire:
            self._replies, self._replies_expire = {}, now + _REPLY_REUSE_SECONDS
        if (reply := self._replies.get(hello)) is None:
            try:
                reply = encoded_reply_to(hello, self._admit)
            except Exception:  # The full handshake meets the same error, and reports it.
                reply = b""
            self._replies[hello] = reply
        return reply

    def count_abandoned(self) -> None:
        self.abandoned_total += 1

    def reply_to_displaced(self, stream: trio.SocketStream) -> bytes:
        error = self.pools.count_refusal()
        self._record(ConnectionRefused(remote_name(stream), error.code, str(error)))
        return encoded_refusal(error)

    async def _serve_counted(
        self, release: Callable[[], None], stream: trio.abc.Stream, first_bytes: bytes, is_owner: bool
    ) -> None:
        try:
            await self.serve_stream(stream, is_owner=is_owner, first_bytes=first_bytes)
        finally:
            release()

    def stop(self) -> None:
        """Stop accepting, and close every connection after its queued data is sent."""
        self._accepting.cancel()
        for connection in self._connections.values():
            connection.close()

    def end_outdated(self) -> None:
        """Close the connections whose certificates have become invalid, without waiting for the periodic check."""
        for connection in self._connections.values():
            connection.end_if_outdated()

    async def serve_stream(self, stream: trio.abc.Stream, *, is_owner: bool = False, first_bytes: bytes = b"") -> None:
        """Serve one accepted stream until it closes. Errors are recorded, and only cancellation propagates.

        ``first_bytes`` were already read from the stream.
        """
        self.pacer.share.start_metering()
        try:
            await self._serve_connection(self._connection(stream, first_bytes), is_owner)
        finally:
            self.pacer.share.stop_metering()

    async def _serve_connection(self, connection: Connection, is_owner: bool) -> None:
        if self._accepting.cancel_called:
            await connection.aclose()
            return
        self.pools.add(connection)
        number = self._accepted
        self._accepted += 1
        self._connections[number] = connection
        if is_owner:
            self._owners.add(connection)
        try:
            await connection.run(self._run_connection)
        except ProtocolError as error:
            self._record(ConnectionRefused(connection.remote, error.code, str(error), *connection.holder))
        except Exception as error:
            # Data from an untrusted peer must never crash the process (docs/internals/protocol.md, "Promises").
            self._record(HandlerFailed(connection.remote, error))
        finally:
            del self._connections[number]
            self.pools.remove(connection)
            self._owners.discard(connection)

    def _connection(self, stream: trio.abc.Stream, first_bytes: bytes) -> Connection:
        if isinstance(stream, trio.SocketStream):
            tune(stream)
        return Connection(
            stream,
            frame_bytes_max=HELLO_BYTES_MAX,
            outbox_bytes_max=self._limits.outbox_bytes_max,
            timing=self._timing,
            remote=remote_name(stream),
            first_bytes=first_bytes,
        )

    async def _run_connection(self, connection: Connection) -> None:
        hello = await self._hello(connection)
        if gets_compression(hello):
            connection.start_compressing(self._compression_pacer)
        peer = None if connection.tls is None else connection.tls.peer
        if peer is not None and not peer.principal.host and (warning := peer.warning()):
            self._record(ClientCertificateEnds(connection.remote, warning, *connection.holder))
        connection.set_frame_bytes_max(self._limits.frame_bytes_max)
        if hello.role is Role.CLIENT:
            self._clients.add(connection)
        self.pacer.share.stop_metering()
        try:
            await self._handle(connection, hello)
        except ProtocolError as error:
            if connection in self._clients:
                connection.send(_final_frame(error))
            raise
        finally:
            self._clients.discard(connection)

    async def _hello(self, connection: Connection) -> Hello:
        seconds = self._timing.handshake_timeout_ms / 1000
        tls = None if self._tls is None or connection in self._owners else partial(self._tls.accept, pacer=self.pacer)
        try:
            with trio.fail_after(seconds):
                return await shake_hands_as_server(connection, partial(self._admit_within_limits, connection), tls)
        except trio.TooSlowError:
            error = ProtocolError(ErrorCode.DEADLINE_EXCEEDED, f"said no hello within {seconds:g} s")
            refuse(connection, error)
            raise error from None

    def _admit_within_limits(self, connection: Connection, hello: Hello) -> HelloReply:
        self.pools.admit(connection, hello)
        return self._admit(hello)

    async def _poll_forever(self) -> NoReturn:
        """Check all connections periodically in one task, because a timeout per receive would cost more than the
        receive.
        """
        while True:
            await trio.sleep(self._timing.frame_timeout_ms / 1000 / 4)
            for connection in list(self._connections.values()):
                self._check(connection)

    def _check(self, connection: Connection) -> None:
        """Close the connection if a frame has timed out, the peer is gone or its certificate is outdated."""
        seconds = self._timing.frame_timeout_ms / 1000
        since = connection.incomplete_since
        if since is not None and since <= trio.current_time() - seconds:
            text = f"a frame was not complete within {seconds:g} s"
            fault = ProtocolError(ErrorCode.DEADLINE_EXCEEDED, text)
            connection.fail(fault, _final_frame(fault) if connection in self._clients else b"")
        else:
            connection.end_if_cut_off()
            connection.end_if_outdated()
            connection.ping()


def _batching(listener: trio.abc.Listener[trio.abc.Stream]) -> trio.abc.Listener[trio.abc.Stream]:
    return EagerListener(listener) if isinstance(listener, trio.SocketListener) else listener


async def _accept(listener: CountingListener) -> trio.abc.Stream:
    """Return the next stream. Waits while the system lacks descriptors or memory for it."""
    while True:
        try:
            return await listener.accept()
        except OSError as error:
            if error.errno not in _CAPACITY_ERRORS:
                raise
            await trio.sleep(_CAPACITY_RETRY_SECONDS)


def _final_frame(fault: ProtocolError) -> bytes:
    """Encode the error reply that a client receives before its connection is closed.

    Hosts and learners get no such reply. For them, the reason is only in this process's log.
    """
    return encode_reply(ErrorReply(0, refusal_of(fault)))
