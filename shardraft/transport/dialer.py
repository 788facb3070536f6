"""Maintains one outbound connection: connects, exchanges hellos, serves it, and reconnects with backoff."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import NoReturn, Protocol

import trio

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection, Readers
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused, HandlerFailed, Record
from shardraft.transport.sockets import connect_tcp
from shardraft.transport.via import Connect, Dialed, dial, why_not_dialed
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint
from shardraft.wire.hello import Hello, HelloReply


class Caller(Protocol):
    """The callbacks of a dialer's owner. ``connected`` and ``disconnected`` are called in pairs, and must not raise."""

    def connected(self, connection: Connection, reply: HelloReply) -> None:
        """Called when the hello is accepted. From then on, frames may be sent on ``connection``."""
        ...

    def received(self, frames: list[bytes]) -> None:
        """Called with received frames, in order. Raising ``ProtocolError`` closes the connection."""
        ...

    def received_partial(self) -> None:
        """Called when bytes arrive without completing a frame."""
        ...

    def disconnected(self) -> None:
        """Called when the connection has closed. The next attempt follows after a backoff."""
        ...


class Dialer:
    """Maintains one outbound connection to ``endpoint`` while ``run`` is running.

    ``make_hello`` builds the hello for each attempt, and ``readers`` schedules the reads after the handshake. The
    backoff between attempts doubles from ``reconnect_ms_min`` up to ``reconnect_ms_max``, and jitter shortens it by up
    to half. A connection that closes within ``settled_ms_min`` counts as a failed attempt.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        make_hello: Callable[[], Hello],
        caller: Caller,
        *,
        random: Random,
        limits: Limits,
        timing: TransportConfig,
        record: Record,
        readers: Readers,
        connect: Connect = connect_tcp,
        credentials: Credentials | None = None,
        via: TunnelUrl | None = None,
    ) -> None:
        self.endpoint = endpoint
        self._make_hello = make_hello
        self._caller = caller
        self._random = random
        self._limits = limits
        self._timing = timing
        self._record = record
        self._readers = readers
        self._connect = connect
        self._via = via
        self._credentials = credentials
        self._connection: Connection | None = None
        self._failures = 0
        self._is_up = trio.Event()

    @property
    def connected(self) -> bool:
        """Whether a connection is open and its hello was accepted."""
        return self._connection is not None

    def close(self) -> None:
        """Drop the connection, if any; ``run`` connects again."""
        if self._connection is not None:
            self._connection.close()

    async def run(self) -> NoReturn:
        """Connect, and reconnect after each failure, until cancelled."""
        while True:
            self._is_up = trio.Event()
            was_reached = await self.run_once()
            with trio.move_on_after(self._wait_seconds()):
                # ``skip_backoff`` ends this wait only if the last attempt could not reach the endpoint. Otherwise two
                # hosts that reject each other would redial in a tight loop.
                await (trio.sleep_forever() if was_reached else self._is_up.wait())

    def skip_backoff(self) -> None:
        """Retry immediately if the last attempt could not reach the endpoint. Call this when the peer is known to be
        up.
        """
        self._is_up.set()

    async def run_once(self) -> bool:
        """Make one attempt, and serve the connection until it closes. Returns whether the endpoint was reachable."""
        dialed = await self._open()
        if dialed is not None:
            await self._serve(dialed)
        return dialed is not None

    async def _open(self) -> Dialed | None:
        try:
            with trio.fail_after(self._timing.connect_timeout_ms / 1000):
                return await dial(self.endpoint, self._via, self._credentials, self._connect)
        except (OSError, trio.TooSlowError) as error:
            self._failures += 1
            self._record(
                ConnectFailed(str(self.endpoint), self._failures, why_not_dialed(error, self.endpoint, self._via))
            )
            return None

    async def _serve(self, dialed: Dialed) -> None:
        stream, websocket = dialed
        remote = str(self.endpoint)
        connection = Connection(
            stream,
            frame_bytes_max=self._limits.frame_bytes_max,
            outbox_bytes_max=self._limits.outbox_bytes_max,
            timing=self._timing,
            remote=remote,
            dialing=self._credentials,
            websocket=websocket,
        )
        self._failures += 1
        try:
            await connection.run(self._run_connection)
        except ProtocolError as error:
            self._record(ConnectionRefused(remote, error.code, str(error)))
        except Exception as error:
            # Data from the other side must never crash this process (docs/protocol.md, "Promises").
            self._record(HandlerFailed(remote, error))

    async def _run_connection(self, connection: Connection) -> None:
        reply = await self._hello(connection)
        began = trio.current_time()
        self._connection = connection
        self._caller.connected(connection, reply)
        try:
            await connection.serve_frames(self._caller.received, self._readers, self._caller.received_partial)
        finally:
            if trio.current_time() - began >= self._timing.settled_ms_min / 1000:
                self._failures = 0
            self._connection = None
            self._caller.disconnected()

    async def _hello(self, connection: Connection) -> HelloReply:
        seconds = self._timing.handshake_timeout_ms / 1000
        try:
            with trio.fail_after(seconds):
                return await shake_hands_as_client(connection, self._make_hello())
        except trio.TooSlowError:
            text = f"did not answer the hello within {seconds:g} s"
            raise ProtocolError(ErrorCode.DEADLINE_EXCEEDED, text) from None

    def _wait_seconds(self) -> float:
        low, high = self._timing.reconnect_ms_min, self._timing.reconnect_ms_max
        longest = min(low << min(self._failures, 16), high)
        return self._random.uniform(longest / 2, longest) / 1000
