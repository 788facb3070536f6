"""Outbound connections of one process: to every other voter host, or to a learner's parents."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

import attrs
import trio

from shardraft.config import HostConfig
from shardraft.errors import ErrorCode, ProtocolError
from shardraft.host.events import ConnectionClosed, ParentConnected, ParentUnreachable
from shardraft.host.silence import Silence
from shardraft.server.connections import ANSWERS_LEVEL, Connections
from shardraft.server.inbox import Inbox
from shardraft.server.intake import LinkIntake
from shardraft.server.poller import AT_THE_END
from shardraft.server.telemetry import Telemetry
from shardraft.server.turns import Network
from shardraft.shards.shard_map import HostAddress
from shardraft.storage.log.clock import now_us
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection, Readers
from shardraft.transport.dialer import Caller, Dialer
from shardraft.transport.flow import nothing
from shardraft.transport.log_events import ConnectFailed, ConnectionRefused, Record, TransportLogEvent
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import NO_HOST, Endpoint, HostId
from shardraft.wire.hello import Hello, HelloReply
from shardraft.wire.peer import SIGN_OF_LIFE, encode_peer_frame

_LASTING_REFUSALS: Final = (ErrorCode.PERMISSION_DENIED, ErrorCode.UNIMPLEMENTED)
"""A wrong id, cluster or certificate, or a version that is too old: trying again does not help."""


@attrs.frozen(slots=True)
class Surroundings:
    """What a link needs of the process that it belongs to. ``greeting`` makes the hello of each attempt."""

    connections: Connections
    inbox: Inbox
    network: Network
    greeting: Callable[[], Hello]
    config: HostConfig
    random: Random
    telemetry: Telemetry
    credentials: Credentials | None = None
    refusals: dict[str, str] = attrs.Factory(dict)
    """The endpoints that rejected the latest attempt for a lasting reason; see ``host.readiness``."""
    via: TunnelUrl | None = None

    def _note(self, record: Record, log_event: TransportLogEvent) -> None:
        if isinstance(log_event, ConnectionRefused) and log_event.code in _LASTING_REFUSALS:
            self.refusals[log_event.remote] = log_event.text
        elif isinstance(log_event, ConnectFailed):
            self.refusals.pop(log_event.remote, None)
        record(log_event)

    def dialer(
        self, endpoint: Endpoint, caller: Caller, greeting: Callable[[], Hello], record: Record, readers: Readers
    ) -> Dialer:
        """What keeps the link connected."""
        config = self.config
        return Dialer(
            endpoint,
            greeting,
            caller,
            random=self.random,
            limits=config.limits,
            timing=config.transport,
            record=partial(self._note, record),
            readers=readers,
            credentials=self.credentials,
            via=self.via,
        )


class PatientReader:
    """Has a connection read when it ends, and else when ``read_now`` is called: what arrives on it wakes nobody."""

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._read: Callable[[], None] | None = None
        self.capacity = inbox.capacity

    def add(self, fd: int, read: Callable[[], None]) -> None:
        self._inbox.add(fd, read, AT_THE_END)
        self._read = read

    def remove(self, fd: int) -> None:
        self._inbox.remove(fd)
        self._read = None

    def read_now(self) -> None:
        if self._read is not None:
            self._read()


class Watch:
    """A connection that this host made, given up when nothing comes back on it; ``look`` is called once a second."""

    def __init__(self, connection: Connection, reply: HelloReply) -> None:
        self._connection = connection
        self._seconds_max = connection.timing.unanswered_ms_max / 1000
        answers = reply.feature_level >= ANSWERS_LEVEL
        self._silence = Silence(connection.timing.unanswered_ms_max) if answers else None

    def look(self, received: int) -> None:
        """So much has come back since the connection was made, counted in whatever unit."""
        connection, silence = self._connection, self._silence
        connection.end_if_outdated()
        if silence is None:
            connection.end_if_cut_off()
        elif silence.is_too_long(connection.bytes_sent, received, is_sending=connection.outbox_bytes > 0):
            text = f"nothing has come back for {self._seconds_max:g} s on an open connection"
            connection.give_up(ProtocolError(ErrorCode.DEADLINE_EXCEEDED, text))

    def ask(self) -> None:
        """Say something if what was said last was not answered."""
        if self._silence is not None and self._silence.is_doubtful:
            self._connection.send(SIGN_OF_LIFE)


class PeerLink:
    """This host's messages to one other voter host; what comes back says that the other is there, and nothing else.

    ``look`` is called about once a second, and connects anew where nothing comes back (``host.silence``).
    ``on_stale`` is called with a sentence when the peer says that this host's own disk is not the newest.
    """

    def __init__(
        self, host: HostId, endpoint: Endpoint, surroundings: Surroundings, on_stale: Callable[[str], None]
    ) -> None:
        self._host = host
        self._surroundings = surroundings
        self._on_stale = on_stale
        self._answered = False
        self._connection: Connection | None = None
        self._watch: Watch | None = None
        self._feature_level = 0
        self._reader = PatientReader(surroundings.inbox)
        self._dialer = surroundings.dialer(endpoint, self, self._greeting, self._note, self._reader)
        self.run = self._dialer.run
        self.hurry = self._dialer.hurry

    def connected(self, connection: Connection, reply: HelloReply) -> None:
        self._answered = True
        try:
            self._surroundings.connections.judge(reply, self._host)
        except ProtocolError as error:
            connection.fail(error)
            return
        self._connection = connection
        self._surroundings.refusals.clear()
        self._feature_level = reply.feature_level
        self.tell_level()
        self._watch = Watch(connection, reply)
        self._surroundings.network.peers[self._host] = connection
        self._surroundings.telemetry.log("peer-connected", peer=self._host, remote=connection.remote)

    def tell_level(self) -> None:
        """Say how far this host is with feature levels, if anybody is there to hear it."""
        if self._connection is not None:
            connections = self._surroundings.connections
            connections.tell_level(self._connection, self._host, self._feature_level, encode_peer_frame)

    def received(self, frames: list[bytes]) -> None:
        if any(frame != SIGN_OF_LIFE for frame in frames):
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "a voter host speaks on its own connection")

    def heard(self) -> None:
        """An answer is so short that part of one says nothing."""

    def look(self) -> None:
        """Connect anew if the connection stands and the peer is not heard on it."""
        self._reader.read_now()
        if self._watch is not None and self._connection is not None:
            self._watch.look(self._connection.bytes_received)

    def disconnected(self) -> None:
        if self._connection is not None:
            peers = self._surroundings.network.peers
            if peers.get(self._host) is self._connection:  # And not one that a later link made.
                del peers[self._host]
            self._connection = self._watch = None
            self._surroundings.telemetry.log("peer-disconnected", peer=self._host)

    def _greeting(self) -> Hello:
        self._answered = False
        return self._surroundings.connections.introduce(self._surroundings.greeting(), self._host)

    def _note(self, log_event: TransportLogEvent) -> None:
        self._surroundings.telemetry.record_transport(log_event)
        # The same code after the hello was answered comes from ``judge``, is about the peer's disk, and is no
        # reason to stop.
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.STALE_DISK and not self._answered:
            self._on_stale(log_event.text)
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.CONFLICT:
            self._surroundings.connections.note_conflict(self._host, log_event.text)


class PeerLinks:
    """A link to each other voter host that there is at the moment; ``connect_to`` says which these are.

    ``on_stale`` is called with a sentence when one of them says that this host's own disk is not the newest.
    """

    def __init__(self, surroundings: Surroundings, on_stale: Callable[[str], None]) -> None:
        self._surroundings = surroundings
        self._on_stale = on_stale
        self._nursery: trio.Nursery | None = None
        self._places: tuple[HostAddress, ...] = ()
        self._scopes: dict[HostAddress, trio.CancelScope] = {}
        self._links: dict[HostAddress, PeerLink] = {}

    async def run(self) -> None:
        """Keep the links until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._follow()
            await trio.sleep_forever()

    def look(self) -> None:
        """Connect anew where nothing comes back; called about once a second."""
        for link in self._links.values():
            link.look()

    def call_back(self, host: HostId) -> None:
        """``host`` has connected, and hears nothing from here until this host has connected too."""
        for place, link in self._links.items():
            if place.host == host:
                link.hurry()

    def connect_to(self, places: tuple[HostAddress, ...]) -> None:
        """These are all the other hosts from now on; links to hosts, or places, that are gone end."""
        self._places = places
        self._follow()

    def tell_levels(self) -> None:
        """Say on each link how far this host is with feature levels."""
        for link in self._links.values():
            link.tell_level()

    def _follow(self) -> None:
        if self._nursery is None:
            return
        for place in [place for place in self._scopes if place not in self._places]:
            self._scopes.pop(place).cancel()
            self._links.pop(place, None)
        for place in self._places:
            if place not in self._scopes:
                self._start(place, self._nursery)

    def _start(self, place: HostAddress, nursery: trio.Nursery) -> None:
        try:
            endpoint = Endpoint.of(place.endpoint)
        except ValueError as error:  # It was said by another host, or by an operator.
            self._surroundings.telemetry.warn("peer-place-refused", peer=place.host, reason=str(error))
            return
        link = self._links[place] = PeerLink(place.host, endpoint, self._surroundings, self._on_stale)
        scope = self._scopes[place] = trio.CancelScope()

        async def keep() -> None:
            with scope:
                await link.run()

        nursery.start_soon(keep)


class ParentLink:
    """A learner's link to the parent at ``endpoint``, both ways. Raises ``ValueError`` if that is no address.

    ``look`` is called about once a second: a parent that is heard may still not hear this learner (``host.silence``).
    """

    def __init__(self, endpoint: str, surroundings: Surroundings) -> None:
        self._endpoint = endpoint
        self._surroundings = surroundings
        self._number = 0
        self._watch: Watch | None = None
        self._answers = 0
        """How often the parent said that it hears this learner, or was in the middle of a long frame."""
        self._intake = self._intake_of(0)
        self._dialer = surroundings.dialer(Endpoint.of(endpoint), self, self._greeting, self._note, surroundings.inbox)

    def _greeting(self) -> Hello:
        return self._surroundings.connections.introduce(self._surroundings.greeting(), NO_HOST)

    def _note(self, log_event: TransportLogEvent) -> None:
        self._surroundings.telemetry.record_transport(log_event)
        if isinstance(log_event, ConnectionRefused) and log_event.code is ErrorCode.CONFLICT:
            self._surroundings.connections.note_conflict(NO_HOST, log_event.text)

    async def run_once(self) -> bool:
        """Connect, and serve the connection until it ends; whether there was one."""
        self._number = 0
        await self._dialer.run_once()
        return self._number != 0

    def connected(self, connection: Connection, reply: HelloReply) -> None:
        around = self._surroundings
        try:
            around.connections.judge_parent(reply)
        except ProtocolError as error:
            connection.fail(error)
            return
        around.refusals.clear()
        self._number = around.connections.next_number()
        self._intake = self._intake_of(self._number)
        self._watch = Watch(connection, reply)
        around.network.connections[self._number] = connection
        around.inbox.put(ParentConnected(now_us(), self._number, self._endpoint, reply.host))

    def _intake_of(self, number: int) -> LinkIntake:
        around = self._surroundings
        return LinkIntake(around.inbox.put, number, around.config.raft.heartbeat_ms, nothing)

    def received(self, frames: list[bytes]) -> None:
        if not self._number:
            return  # They arrived with the hello of a parent that was refused.
        if SIGN_OF_LIFE in frames:
            self._answers += 1
            frames = [frame for frame in frames if frame != SIGN_OF_LIFE]
        self._intake.take(frames)

    def heard(self) -> None:
        self._answers += 1
        self._intake.hear()

    def look(self) -> None:
        """End the link if the parent does not hear what is said to it: it waits for what is never repeated."""
        if self._watch is not None:
            self._watch.look(self._answers)
            self._watch.ask()

    def disconnected(self) -> None:
        if not self._number:
            return
        self._watch = None
        around = self._surroundings
        del around.network.connections[self._number]
        around.inbox.put(ConnectionClosed(now_us(), self._number))


class ParentLinks:
    """The connections that a learner's host asks for. Whom to try, and when again, is decided there."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._send, self._dials = trio.open_memory_channel[str](math.inf)  # At most one attempt for each endpoint.
        self._running: list[ParentLink] = []
        self._failed: dict[str, ParentLink] = {}
        """Used again, so that the log counts the attempts."""

    def dial(self, endpoint: str) -> None:
        """Make one attempt; the host hears what came of it."""
        self._send.send_nowait(endpoint)

    async def run(self) -> None:
        """Keep the links until cancelled."""
        async with trio.open_nursery() as nursery:
            async for endpoint in self._dials:
                nursery.start_soon(self._attempt, endpoint)

    async def _attempt(self, endpoint: str) -> None:
        around = self._surroundings
        try:
            link = self._failed.pop(endpoint, None) or ParentLink(endpoint, around)
        except ValueError as error:  # Another host said it.
            around.telemetry.warn("parent-place-refused", reason=str(error))
        else:
            self._running.append(link)
            was_connected = await link.run_once()
            self._running.remove(link)
            if was_connected:
                return
            self._failed[endpoint] = link
        around.inbox.put(ParentUnreachable(now_us(), endpoint))

    def look(self) -> None:
        """End the links on which this learner is not heard; called about once a second."""
        for link in self._running:
            link.look()
