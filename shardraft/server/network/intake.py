"""Decodes the frames of each connection into timestamped events for the inbox.

This module is compiled, because every frame passes through it. The async code is in ``connections`` and ``links``.
"""

from __future__ import annotations

from collections.abc import Callable

from shardraft.errors import ShardraftError, Unavailable, UnknownRequest
from shardraft.host.events import (
    Event,
    LinkFrameReceived,
    LinkIsReceiving,
    LinkIsSending,
    PeerFrameReceived,
    PeerIsReceiving,
    PeerIsSending,
    RequestReceived,
)
from shardraft.host.silence import ANSWER_US
from shardraft.requests import AddressRequest, ClientRequest
from shardraft.storage.log.clock import now_us
from shardraft.types import HostId
from shardraft.wire.client import decode_request, refusal_of
from shardraft.wire.peer import decode_link_frame, decode_peer_frame


class Gate:
    """Controls whether client requests are accepted. All client connections of a process share one gate."""

    def __init__(self) -> None:
        self.is_closed = False


class Liveness:
    """Treats any received bytes as evidence that the sender is alive.

    While bytes arrive, ``send_keepalive`` is called about once a second (``host.silence``). While a frame stays
    incomplete, the event ``is_sending(time, number)`` is passed to ``put`` once per ``heartbeat_ms``. ``number`` is a
    host id or a connection number.
    """

    def __init__(
        self,
        put: Callable[[Event], None],
        is_sending: Callable[[int, int], Event],
        number: int,
        heartbeat_ms: int,
        send_keepalive: Callable[[], object],
    ) -> None:
        self._put = put
        self._is_sending = is_sending
        self._number = number
        self._heartbeat_us = heartbeat_ms * 1000
        self._send_keepalive = send_keepalive
        self._keepalive_due_us = 0
        self._reported_us = 0
        """Time of the last complete frame or ``is_sending`` event."""

    def frames(self, time_us: int) -> None:
        """Record that complete frames arrived."""
        self._reported_us = time_us
        self._keepalive_if_due(time_us)

    def part(self, time_us: int) -> None:
        """Record that bytes arrived without completing a frame."""
        if time_us - self._reported_us >= self._heartbeat_us:
            self._reported_us = time_us
            self._put(self._is_sending(time_us, self._number))
        self._keepalive_if_due(time_us)

    def _keepalive_if_due(self, time_us: int) -> None:
        if time_us >= self._keepalive_due_us:
            self._keepalive_due_us = time_us + ANSWER_US
            self._send_keepalive()


class PeerIntake:
    """Turns the frames of one voter host into events. ``take`` raises ``ProtocolError`` for a malformed frame."""

    def __init__(
        self, put: Callable[[Event], None], host: HostId, heartbeat_ms: int, send_keepalive: Callable[[], object]
    ) -> None:
        self._put = put
        self._host = host
        self._liveness = Liveness(put, PeerIsSending, host, heartbeat_ms, send_keepalive)

    def take(self, frames: list[bytes]) -> None:
        time_us = now_us()
        for frame in frames:
            messages = decode_peer_frame(frame)
            if messages:
                self._put(PeerFrameReceived(time_us, self._host, messages))
            else:
                self._put(PeerIsReceiving(time_us, self._host))
        self._liveness.frames(time_us)

    def take_partial(self) -> None:
        """Handle received bytes that do not complete a frame."""
        self._liveness.part(now_us())


class LinkIntake:
    """Turns the frames of one child or parent into events. ``take`` raises ``ProtocolError`` for a malformed frame."""

    def __init__(
        self, put: Callable[[Event], None], number: int, heartbeat_ms: int, send_keepalive: Callable[[], object]
    ) -> None:
        self._put = put
        self._number = number
        self._liveness = Liveness(put, LinkIsSending, number, heartbeat_ms, send_keepalive)

    def take(self, frames: list[bytes]) -> None:
        time_us = now_us()
        for frame in frames:
            messages = decode_link_frame(frame)
            if messages:
                self._put(LinkFrameReceived(time_us, self._number, messages))
            else:
                self._put(LinkIsReceiving(time_us, self._number))
        self._liveness.frames(time_us)

    def take_partial(self) -> None:
        """Handle received bytes that do not complete a frame."""
        self._liveness.part(now_us())


class ClientIntake:
    """Turns the requests of one client into events. ``take`` raises ``ProtocolError`` for a malformed frame.

    - ``refuse`` sends an error reply for a request that is not passed to the host.
    - ``check`` receives each ``AddressRequest`` with an endpoint, and passes it on only once the address is verified.
    - ``permits``, if given, authorizes each request first, and returns the part of it to process. It returns None
      for a request that it has rejected and answered.
    - ``permitted`` are the classes of the requests that need no call of ``permits``.
    """

    def __init__(
        self,
        put: Callable[[Event], None],
        number: int,
        gate: Gate,
        refuse: Callable[[int, ShardraftError], None],
        check: Callable[[AddressRequest], None],
        permits: Callable[[ClientRequest], ClientRequest | None] | None,
        permitted: frozenset[type] = frozenset(),
    ) -> None:
        self._put = put
        self._number = number
        self._gate = gate
        self._refuse = refuse
        self._check = check
        self._permits = permits
        self._permitted = permitted
        self.requests = 0

    def take(self, frames: list[bytes]) -> None:
        self.requests += len(frames)
        time_us = now_us()
        for frame in frames:
            try:
                request = decode_request(frame)
            except UnknownRequest as unknown:
                self._refuse(unknown.request_id, refusal_of(unknown))
                continue
            if self._permits is not None and type(request) not in self._permitted:
                permitted = self._permits(request)
                if permitted is None:
                    continue
                request = permitted
            if self._gate.is_closed:
                self._refuse(request.request_id, Unavailable("this host is stopping"))
            elif type(request) is AddressRequest and request.endpoint:
                self._check(request)
            else:
                self._put(RequestReceived(time_us, self._number, request))
