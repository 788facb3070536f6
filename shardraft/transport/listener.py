"""Accepts connections and serves each in its own task, so that an error on one never affects another.

See docs/protocol.md, "Promises".
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NoReturn, TypeAlias

import trio

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests import ErrorReply
from shardraft.tls.credentials import Credentials
from shardraft.transport.budget import CountingListener
from shardraft.transport.connection import Connection
from shardraft.transport.handshake import Admission, TlsAcceptor, refuse, shake_hands_as_server
from shardraft.transport.local_listeners import OwnerListener
from shardraft.transport.log_events import ClientCertificateEnds, ConnectionRefused, HandlerFailed, Record
from shardraft.transport.pools import ConnectionPools, accepts_per_pass, inbound_sockets_max
from shardraft.transport.sockets import EagerListener, remote_name, tune
from shardraft.wire.client import encode_reply, refusal_of
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, HelloReply, Role

Handler: TypeAlias = Callable[[Connection, Hello], Awaitable[None]]
"""Serves one connection whose hello was accepted. The handler is cancelled if the connection closes first."""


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
        async with trio.open_nursery() as handlers:
            with self._accepting:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._poll_forever)
                    if self._tls is not None:
                        nursery.start_soon(self._tls.run)
                    accept = partial(trio.serve_listeners, handler_nursery=handlers)
                    for listener in listeners:
                        counting = CountingListener(self._batching(listener), free)
                        serve = partial(self._serve_counted, counting, isinstance(listener, OwnerListener))
                        await nursery.start(accept, serve, [counting])
                    task_status.started()

    def _batching(self, listener: trio.abc.Listener[trio.abc.Stream]) -> trio.abc.Listener[trio.abc.Stream]:
        if isinstance(listener, trio.SocketListener):
            return EagerListener(listener, accepts_per_pass(self._timing.refusals_max))
        return listener

    async def _serve_counted(self, listener: CountingListener, is_owner: bool, stream: trio.abc.Stream) -> None:
        try:
            await self.serve_stream(stream, is_owner=is_owner)
        finally:
            listener.release()

    def stop(self) -> None:
        """Stop accepting, and close every connection after its queued data is sent."""
        self._accepting.cancel()
        for connection in self._connections.values():
            connection.close()

    def end_outdated(self) -> None:
        """Close the connections whose certificates have become invalid, without waiting for the periodic check."""
        for connection in self._connections.values():
            connection.end_if_outdated()

    async def serve_stream(self, stream: trio.abc.Stream, *, is_owner: bool = False) -> None:
        """Serve one accepted stream until it closes. Errors are recorded, and only cancellation propagates."""
        connection = self._connection(stream)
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
            # Data from an untrusted peer must never crash the process (docs/protocol.md, "Promises").
            self._record(HandlerFailed(connection.remote, error))
        finally:
            del self._connections[number]
            self.pools.remove(connection)
            self._owners.discard(connection)

    def _connection(self, stream: trio.abc.Stream) -> Connection:
        if isinstance(stream, trio.SocketStream):
            tune(stream)
        return Connection(
            stream,
            frame_bytes_max=HELLO_BYTES_MAX,
            outbox_bytes_max=self._limits.outbox_bytes_max,
            timing=self._timing,
            remote=remote_name(stream),
        )

    async def _run_connection(self, connection: Connection) -> None:
        hello = await self._hello(connection)
        peer = None if connection.tls is None else connection.tls.peer
        if peer is not None and not peer.principal.host and (warning := peer.warning()):
            self._record(ClientCertificateEnds(connection.remote, warning, *connection.holder))
        connection.set_frame_bytes_max(self._limits.frame_bytes_max)
        if hello.role is Role.CLIENT:
            self._clients.add(connection)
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
        tls = None if connection in self._owners else self._tls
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


def _final_frame(fault: ProtocolError) -> bytes:
    """Encode the error reply that a client receives before its connection is closed.

    Hosts and learners get no such reply. For them, the reason is only in this process's log.
    """
    return encode_reply(ErrorReply(0, refusal_of(fault)))
