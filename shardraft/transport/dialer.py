"""Maintains one outbound connection: connects, exchanges hellos, serves it, and reconnects with backoff."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import NoReturn, Protocol

import attrs
import trio

from shardraft.config import Limits, TransportConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.tls.credentials import Credentials
from shardraft.transport.budget import outbound_socket
from shardraft.transport.connection import Connection, Readers
from shardraft.transport.handshake import shake_hands_as_client
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused, HandlerFailed, Record
from shardraft.transport.remote import Remote, any_answer
from shardraft.transport.via import Connect, why_not_dialed
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint
from shardraft.wire.compression import BlockDecoder
from shardraft.wire.hello import HELLO_BYTES_MAX, Hello, HelloReply, Role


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

    If the endpoint has several addresses, the dialer prefers one whose reply to a probe ``is_wanted``.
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
        connect: Connect | None = None,
        credentials: Credentials | None = None,
        via: TunnelUrl | None = None,
        is_wanted: Callable[[HelloReply], bool] = any_answer,
    ) -> None:
        self.endpoint = endpoint
        self._make_hello = make_hello
        self._caller = caller
        self._random = random
        self._limits = limits
        self._timing = timing
        self._record = record
        self._readers = readers
        self._remote = Remote(endpoint, limits, timing, credentials, via, connect)
        self._is_wanted = is_wanted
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
        remote, connection = str(self.endpoint), None
        self._failures += 1
        try:
            address = await self._choose_address()
            with outbound_socket():
                connection = await self._remote.open(address, self._limits.frame_bytes_max)
                await connection.run(self._run_connection)
        except ProtocolError as error:
            self._record(ConnectionRefused(remote, error.code, str(error)))
        except Exception as error:
            if connection is None and isinstance(error, OSError | trio.TooSlowError):
                reason = why_not_dialed(error, self.endpoint, self._remote.via)
                self._record(ConnectFailed(remote, self._failures, reason))
                return False
            # Data from the other side must never crash this process (docs/internals/protocol.md, "Promises").
            self._record(HandlerFailed(remote, error))
        return True

    async def _choose_address(self) -> Endpoint:
        with trio.fail_after(self._timing.connect_timeout_ms / 1000):
            addresses = await self._remote.addresses()
        if len(addresses) == 1:
            return addresses[0]
        # Only probes may overlap: two addresses may lead to one host, where a second link would replace the first.
        probe = attrs.evolve(self._make_hello(), is_probe=True)
        if probe.role is Role.LEARNER:
            self._random.shuffle(addresses)  # A parent that answers may have no data, so a retry must try others.
        address, _ = await self._remote.ask_any(
            addresses, HELLO_BYTES_MAX, lambda connection: shake_hands_as_client(connection, probe), self._is_wanted
        )
        return address

    async def _run_connection(self, connection: Connection) -> None:
        reply = await self._hello(connection)
        take: Callable[[list[bytes]], None] = self._caller.received
        if reply.compresses:
            take = partial(self._take_blocks, BlockDecoder(self._limits.frame_bytes_max))
        began = trio.current_time()
        self._connection = connection
        self._caller.connected(connection, reply)
        try:
            await connection.serve_frames(take, self._readers, self._caller.received_partial)
        finally:
            if trio.current_time() - began >= self._timing.settled_ms_min / 1000:
                self._failures = 0
            self._connection = None
            self._caller.disconnected()

    def _take_blocks(self, decoder: BlockDecoder, blocks: list[bytes]) -> None:
        if frames := decoder.feed(blocks):
            self._caller.received(frames)
        else:
            self._caller.received_partial()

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
