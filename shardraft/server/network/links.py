"""Outbound connections of one process: to every other voter host, or to a learner's parents."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

import attrs
import trio

from shardraft.config import HostConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.host.events import ConnectionClosed, ParentConnected, ParentResolved, ParentUnreachable
from shardraft.host.silence import Silence
from shardraft.requests.admin import PeerStatus
from shardraft.requests.error_texts import Reason
from shardraft.server.loop.inbox import Inbox
from shardraft.server.loop.poller import ON_CLOSE
from shardraft.server.loop.turns import Network
from shardraft.server.network.connections import Connections
from shardraft.server.network.intake import LinkIntake
from shardraft.server.telemetry import Telemetry
from shardraft.shards.shard_map import HostAddress
from shardraft.storage.log.clock import now_us
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection, Readers
from shardraft.transport.dialer import Caller, Dialer
from shardraft.transport.flow import nothing
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused, Record, TransportLogEvent
from shardraft.transport.sockets import find_addresses
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import NO_HOST, Endpoint, HostId
from shardraft.wire.errors import is_from_restored_cluster, reason_in
from shardraft.wire.hello import Hello, HelloReply
from shardraft.wire.peer import KEEPALIVE_FRAME, encode_peer_frame

RESOLVE_SECONDS: Final = 10
"""The interval at which a learner looks up the names of its configured parents."""
FAILED_PARENTS_MAX: Final = 64
"""How many failed parents keep their count of attempts. Learners that come and go leave ever new addresses."""
_SIGNS_OF_LOAD: Final = (ErrorCode.DEADLINE_EXCEEDED, ErrorCode.OVERLOADED)
_LASTING_REFUSALS: Final = (ErrorCode.PERMISSION_DENIED, ErrorCode.UNIMPLEMENTED)
"""Rejections that a retry cannot fix: a wrong host id, cluster or certificate, or a version that is too old."""


@attrs.frozen(slots=True)
class LinkContext:
    """The parts of the process that outbound links share. ``make_hello`` builds the hello for each attempt."""

    connections: Connections
    inbox: Inbox
    network: Network
    make_hello: Callable[[], Hello]
    config: HostConfig
    random: Random
    telemetry: Telemetry
    credentials: Credentials | None = None
    refusals: dict[str, str] = attrs.Factory(dict)
    """Maps an endpoint to the reason for its latest rejection of this process, if a retry cannot fix that rejection.

    See ``host.status.readiness``.
    """
    via: TunnelUrl | None = None
    peer_statuses: dict[HostId, PeerStatus] = attrs.Factory(dict)
    """The outcome of the latest attempt to connect to each other voter host, for this host's status."""

    def _record(self, record: Record, log_event: TransportLogEvent) -> None:
        if isinstance(log_event, ConnectionRefused) and log_event.code in _LASTING_REFUSALS:
            self.refusals[log_event.remote] = log_event.text
        elif isinstance(log_event, ConnectFailed) or (
            isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.UNAVAILABLE
        ):
            self.refusals.pop(log_event.remote, None)
        record(log_event)

    def dialer(
        self,
        endpoint: Endpoint,
        caller: Caller,
        make_hello: Callable[[], Hello],
        record: Record,
        readers: Readers,
        is_wanted: Callable[[HelloReply], bool],
    ) -> Dialer:
        """Create the ``Dialer`` for a link to ``endpoint``."""
        config = self.config
        return Dialer(
            endpoint,
            make_hello,
            caller,
            random=self.random,
            limits=config.limits,
            timing=config.transport,
            record=partial(self._record, record),
            readers=readers,
            credentials=self.credentials,
            via=self.via,
            is_wanted=is_wanted,
        )


class DeferredReader:
    """A ``Readers`` that reads a socket only on ``read_now`` or when the peer closes it.

    Incoming data therefore does not wake the main loop.
    """

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._read: Callable[[], None] | None = None
        self.capacity = inbox.capacity

    def add(self, fd: int, read: Callable[[], None]) -> None:
        self._inbox.add(fd, read, ON_CLOSE)
        self._read = read

    def remove(self, fd: int) -> None:
        self._inbox.remove(fd)
        self._read = None

    def read_now(self) -> None:
        if self._read is not None:
            self._read()


class LinkMonitor:
    """Closes an outbound connection on which the other side has stopped responding (``host.silence``)."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        connection.probe_while_idle()
        self._seconds_max = connection.timing.unanswered_ms_max / 1000
        self._silence = Silence(connection.timing.unanswered_ms_max)

    def poll(self, received: int) -> None:
        """Close the connection if it is unresponsive or its certificate is outdated. Called about once a second.

        ``received`` is a counter, in any unit, that increases whenever the other side responds.
        """
        connection, silence = self._connection, self._silence
        connection.end_if_outdated()
        if silence.is_too_long(connection.bytes_sent, received, is_sending=connection.outbox_bytes > 0):
            connection.reset(f"nothing has come back for {self._seconds_max:g} s on an open connection")

    def send_keepalive(self) -> None:
        """Send a keepalive if earlier data is unanswered, to prompt a response."""
        if self._silence.awaits_reply:
            self._connection.send(KEEPALIVE_FRAME)


class PeerLink:
    """The outbound connection to one other voter host. The peer sends only keepalives back on it.

    ``on_stale`` is called with the reason if the peer rejects this host's data directory as outdated.
    """

    def __init__(self, host: HostId, endpoint: Endpoint, context: LinkContext, on_stale: Callable[[str], None]) -> None:
        self._host = host
        self._link_context = context
        self._on_stale = on_stale
        self._answered = False
        """Whether the peer accepted the hello of the current attempt."""
        self._is_address_taken = False
        """Whether another host answered last. Attempts are then only probes, because that host would take each of them
        for this host's new link, and close the one that works.
        """
        self._connection: Connection | None = None
        self._watch: LinkMonitor | None = None
        self._feature_level = 0
        self._reader = DeferredReader(context.inbox)
        self._dialer = context.dialer(
            endpoint, self, self._make_hello, self._record, self._reader, lambda reply: reply.host == host
        )
        self.run = self._dialer.run
        self.skip_backoff = self._dialer.skip_backoff

    def connected(self, connection: Connection, reply: HelloReply) -> None:
        self._answered = True
        was_probe, self._is_address_taken = self._is_address_taken, reply.host != self._host
        try:
            self._link_context.connections.check_peer(reply, self._host)
        except ProtocolError as error:
            connection.fail(error)
            return
        if was_probe:
            connection.close()  # The peer is back at its address, so the next attempt opens the link.
            return
        self._connection = connection
        self._link_context.refusals.clear()
        self._link_context.peer_statuses[self._host] = PeerStatus(self._host, is_running=True)
        self._feature_level = reply.feature_level
        self.send_level()
        self._watch = LinkMonitor(connection)
        self._link_context.network.peers[self._host] = connection
        self._link_context.telemetry.log("peer-connected", peer=self._host, remote=connection.remote)

    def send_level(self) -> None:
        """Send this host's feature level notice, if connected."""
        if self._connection is not None:
            connections = self._link_context.connections
            connections.send_level(self._connection, self._host, self._feature_level, encode_peer_frame)

    def received(self, frames: list[bytes]) -> None:
        if any(frame != KEEPALIVE_FRAME for frame in frames):
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "a voter host speaks on its own connection")

    def received_partial(self) -> None:
        """Ignore a partial frame: keepalives are too short for partial progress to matter."""

    def poll(self) -> None:
        """Read pending keepalives, and reconnect if the peer has stopped sending them. Called about once a second."""
        self._reader.read_now()
        if self._watch is not None and self._connection is not None:
            self._watch.poll(self._connection.bytes_received)

    def disconnected(self) -> None:
        if self._connection is not None:
            peers = self._link_context.network.peers
            if peers.get(self._host) is self._connection:  # A newer link may have replaced this connection.
                del peers[self._host]
                self._link_context.peer_statuses.pop(self._host, None)
            self._connection = self._watch = None
            self._link_context.telemetry.log("peer-disconnected", peer=self._host)

    def _make_hello(self) -> Hello:
        self._answered = False
        hello = self._link_context.connections.introduce(self._link_context.make_hello(), self._host)
        return attrs.evolve(hello, is_probe=self._is_address_taken)

    def _has_reached_another_host(self) -> bool:
        """Returns whether another host, or this host itself, had the peer's address in the last attempt."""
        if self._answered:
            return self._is_address_taken
        # A host rejects its own hello, and a rejection does not name its sender.
        return str(self._dialer.endpoint) == self._link_context.make_hello().endpoint

    def _record(self, log_event: TransportLogEvent) -> None:
        self._link_context.telemetry.record_transport(log_event)
        if isinstance(log_event, ConnectFailed | ConnectionRefused):
            error = f"{log_event.remote}: {log_event.text}"
            is_running = _is_from_peer(log_event) and not self._has_reached_another_host()
            self._link_context.peer_statuses[self._host] = PeerStatus(self._host, is_running, error)
        # After the peer has accepted the hello, STALE_DISK comes from ``check_peer``. It then refers to the peer's
        # disk, and is no reason for this host to stop.
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.STALE_DISK and not self._answered:
            self._on_stale(log_event.text)
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.CONFLICT:
            self._link_context.connections.record_conflict(self._host, log_event.text)


def _is_from_peer(failure: ConnectFailed | ConnectionRefused) -> bool:
    """Returns whether a failed connection shows that the peer may be running, as a rejected certificate does."""
    if isinstance(failure, ConnectFailed) or reason_in(failure.text) is Reason.OTHER_CLUSTER_ID:
        return False
    return failure.code in _LASTING_REFUSALS or failure.code is ErrorCode.OVERLOADED


class PeerLinks:
    """Maintains a link to each other voter host. ``connect_to`` sets the list of hosts.

    ``on_stale`` is called with the reason if a peer rejects this host's data directory as outdated.
    """

    def __init__(self, context: LinkContext, on_stale: Callable[[str], None]) -> None:
        self._link_context = context
        self._on_stale = on_stale
        self._nursery: trio.Nursery | None = None
        self._addresses: tuple[HostAddress, ...] = ()
        self._scopes: dict[HostAddress, trio.CancelScope] = {}
        self._links: dict[HostAddress, PeerLink] = {}

    async def run(self) -> None:
        """Maintain the links until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._follow()
            await trio.sleep_forever()

    def poll(self) -> None:
        """Reconnect the links whose peers have stopped responding. Called about once a second."""
        for link in self._links.values():
            link.poll()

    def redial(self, host: HostId) -> None:
        """Redial ``host`` without the backoff, because it has connected and gets no replies until this link is up."""
        for address, link in self._links.items():
            if address.host == host:
                link.skip_backoff()

    def connect_to(self, addresses: tuple[HostAddress, ...]) -> None:
        """Replace the list of peer addresses. Links to addresses that are not in the list are closed."""
        self._addresses = addresses
        self._follow()

    def send_levels(self) -> None:
        """Send this host's feature level notice on every link."""
        for link in self._links.values():
            link.send_level()

    def _follow(self) -> None:
        if self._nursery is None:
            return
        for address in [address for address in self._scopes if address not in self._addresses]:
            self._scopes.pop(address).cancel()
            self._links.pop(address, None)
            self._link_context.peer_statuses.pop(address.host, None)
        for address in self._addresses:
            if address not in self._scopes:
                self._start(address, self._nursery)

    def _start(self, address: HostAddress, nursery: trio.Nursery) -> None:
        try:
            endpoint = Endpoint.of(address.endpoint)
        except ValueError as error:  # The address came from another host or an operator, so it may be invalid.
            self._link_context.telemetry.warn("peer-place-refused", peer=address.host, reason=str(error))
            return
        link = self._links[address] = PeerLink(address.host, endpoint, self._link_context, self._on_stale)
        scope = self._scopes[address] = trio.CancelScope()

        async def keep() -> None:
            with scope:
                await link.run()

        nursery.start_soon(keep)


class ParentLink:
    """A learner's bidirectional link to the parent at ``endpoint``. Raises ``ValueError`` for an invalid address."""

    def __init__(self, endpoint: str, context: LinkContext) -> None:
        self._endpoint = endpoint
        self._link_context = context
        self._number = 0
        """The connection number, or 0 if the current attempt has not connected."""
        self._watch: LinkMonitor | None = None
        self.is_restored = False
        """Whether a restored cluster refuses this learner. A slow or overloaded host leaves this unchanged."""
        self._answers = 0
        """Number of keepalives and partial frames received from the parent."""
        self._intake = self._intake_of(0)
        self._dialer = context.dialer(
            Endpoint.of(endpoint), self, self._make_hello, self._record, context.inbox, self._may_be_parent
        )

    def _may_be_parent(self, reply: HelloReply) -> bool:
        return bool(reply.founding_id) and reply.host != self._link_context.make_hello().host

    def _make_hello(self) -> Hello:
        return self._link_context.connections.introduce(self._link_context.make_hello(), NO_HOST)

    def _record(self, log_event: TransportLogEvent) -> None:
        self._link_context.telemetry.record_transport(log_event)
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.CONFLICT:
            self._link_context.connections.record_conflict(NO_HOST, log_event.text)
        if isinstance(log_event, ConnectFailed):
            self.is_restored = False
        elif isinstance(log_event, ConnectionRefused) and log_event.code not in _SIGNS_OF_LOAD:
            self.is_restored = is_from_restored_cluster(log_event.text)

    async def run_once(self) -> bool:
        """Connect, and serve the connection until it closes. Returns whether the link was established."""
        self._number = 0
        await self._dialer.run_once()
        return self._number != 0

    def connected(self, connection: Connection, reply: HelloReply) -> None:
        context = self._link_context
        try:
            context.connections.check_parent(reply)
        except ProtocolError as error:
            connection.fail(error)
            return
        context.refusals.clear()
        self._number = context.connections.next_number()
        self._intake = self._intake_of(self._number)
        self._watch = LinkMonitor(connection)
        context.network.connections[self._number] = connection
        context.inbox.put(ParentConnected(now_us(), self._number, self._endpoint, reply.host))

    def _intake_of(self, number: int) -> LinkIntake:
        context = self._link_context
        return LinkIntake(context.inbox.put, number, context.config.raft.heartbeat_ms, nothing)

    def received(self, frames: list[bytes]) -> None:
        if not self._number:
            return  # These frames arrived with the hello reply of a rejected parent.
        if KEEPALIVE_FRAME in frames:
            self._answers += 1
            frames = [frame for frame in frames if frame != KEEPALIVE_FRAME]
        self._intake.take(frames)

    def received_partial(self) -> None:
        self._answers += 1
        self._intake.take_partial()

    def poll(self) -> None:
        """Close the link if the parent has stopped acknowledging this learner's frames. Called about once a second.

        The parent's frames may still arrive while the other direction is broken (``host.silence``). The parent would
        then wait forever, because the learner does not resend its messages.
        """
        if self._watch is not None:
            self._watch.poll(self._answers)
            self._watch.send_keepalive()

    def disconnected(self) -> None:
        if not self._number:
            return
        self._watch = None
        context = self._link_context
        del context.network.connections[self._number]
        context.inbox.put(ConnectionClosed(now_us(), self._number))


class ParentLinks:
    """Opens the parent connections that a learner requests. The host decides which parent to try, and when."""

    def __init__(self, context: LinkContext, configured: tuple[Endpoint, ...]) -> None:
        self._link_context = context
        self._configured = configured
        self._send, self._dials = trio.open_memory_channel[str](math.inf)  # At most one attempt for each endpoint.
        self._running: list[ParentLink] = []
        self._failed: dict[str, ParentLink] = {}
        """Links whose last attempt failed. They are reused so that the logged attempt count keeps increasing."""

    def dial(self, endpoint: str) -> None:
        """Start one connection attempt. The host receives ``ParentConnected`` or ``ParentUnreachable``."""
        self._send.send_nowait(endpoint)

    async def run(self) -> None:
        """Run the requested connection attempts until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._link_context.via is None:  # Otherwise only the proxy can resolve the names.
                for name in self._configured:
                    nursery.start_soon(self._resolve_forever, name)
            async for endpoint in self._dials:
                nursery.start_soon(self._attempt, endpoint)

    async def _resolve_forever(self, name: Endpoint) -> None:
        """Report the addresses of ``name`` to the host whenever they change, so that it can try each as a parent."""
        reported: tuple[str, ...] = ()
        while True:
            with suppress(OSError):  # The known addresses stay in use, and a connection attempt logs the error.
                found = await find_addresses(name)
                if found == [name]:
                    return  # A numeric address never changes.
                addresses = tuple(sorted(map(str, found))) if len(found) > 1 else ()
                if addresses != reported:
                    reported = addresses
                    self._link_context.inbox.put(ParentResolved(now_us(), str(name), addresses))
            await trio.sleep(RESOLVE_SECONDS)

    async def _attempt(self, endpoint: str) -> None:
        context, is_restored = self._link_context, False
        try:
            link = self._failed.pop(endpoint, None) or ParentLink(endpoint, context)
        except ValueError as error:  # The address came from another host, so it may be invalid.
            context.telemetry.warn("parent-place-refused", reason=str(error))
        else:
            self._running.append(link)
            was_connected = await link.run_once()
            self._running.remove(link)
            if was_connected:
                return
            self._failed[endpoint], is_restored = link, link.is_restored
            if len(self._failed) > FAILED_PARENTS_MAX:
                del self._failed[next(iter(self._failed))]
        context.inbox.put(ParentUnreachable(now_us(), endpoint, is_restored))

    def poll(self) -> None:
        """Close the links whose parents are silent, and report a stranded learner. Called about once a second."""
        self._link_context.connections.after_restore.poll(self._link_context.telemetry)
        for link in self._running:
            link.poll()
