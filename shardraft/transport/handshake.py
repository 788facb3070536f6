"""The hello exchange: one message in each direction, before any other frame (docs/protocol/connections.md).

The connecting side sends nothing more until it has the reply, so ``HELLO_BYTES_MAX`` bounds what an unknown peer may
send. Both handshake functions need the connection's writer to be running, and the caller must apply a timeout.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NoReturn, TypeAlias

import attrs
import trio

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests.error_texts import THIS_IS_CLUSTER
from shardraft.tls.credentials import HOST_PROTOCOL, Credentials
from shardraft.transport.connection import Connection
from shardraft.wire.hello import (
    Hello,
    HelloRefused,
    HelloReply,
    choose_version,
    decode_hello,
    decode_hello_reply,
    encode_hello,
    encode_hello_reply,
)

Admission: TypeAlias = Callable[[Hello], HelloReply]
"""Returns the reply to a hello with a supported version, or raises ``ProtocolError`` to reject it.

The caller fills in the reply's version.
"""

STEPS_PER_TURN: Final = 4
"""Number of TLS handshake steps, about a millisecond each, that may run between two turns of the main loop."""
TURN_SECONDS: Final = 0.005


class TlsAcceptor:
    """Accepts TLS connections, and paces their handshakes so that a burst of clients cannot delay heartbeats.

    ``run`` grants the slots for handshake steps: first to hosts, then to handshakes in progress, then to new clients.
    The newest client goes first, because in a burst the oldest ones have probably timed out.
    """

    def __init__(self, credentials: Credentials, *, takes_plain: bool) -> None:
        self._credentials = credentials
        self._takes_plain = takes_plain
        self._hosts: dict[trio.Event, None] = {}
        self._half_done: dict[trio.Event, None] = {}
        self._clients: dict[trio.Event, None] = {}
        self._idle = trio.lowlevel.ParkingLot()

    async def accept(self, connection: Connection) -> None:
        """Perform the TLS handshake, if any.

        Raises ``ProtocolError`` if it fails, or if TLS is required and missing.
        """
        await connection.accept_tls(self._credentials, self.wait_for_slot)
        if connection.tls is None and not self._takes_plain:
            text = "this port requires TLS and got plain text: connect with --certificates or SHARDRAFT_CERTIFICATES"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)

    async def wait_for_slot(self, first_bytes: bytes, is_half_done: bool = False) -> None:
        clients = self._half_done if is_half_done else self._clients
        line, called = self._hosts if HOST_PROTOCOL.encode() in first_bytes else clients, trio.Event()
        line[called] = None
        self._idle.unpark()
        try:
            await called.wait()
        finally:
            line.pop(called, None)

    async def run(self) -> NoReturn:
        while True:
            for _ in range(STEPS_PER_TURN):
                while not (line := self._hosts or self._half_done or self._clients):
                    await self._idle.park()
                line.popitem()[0].set()
            await trio.sleep(TURN_SECONDS)


async def shake_hands_as_server(connection: Connection, admit: Admission, tls: TlsAcceptor | None = None) -> Hello:
    """Receive a hello, send the reply, and return the hello.

    Raises ``ProtocolError`` if the other side closes the connection, sends something else, or is rejected. An error
    reply has then been queued.
    """
    try:
        await connection.accept_websocket()
        if tls is not None:
            await tls.accept(connection)
        frames = await connection.receive_frames()
        if not frames:
            raise ProtocolError(ErrorCode.UNAVAILABLE, "closed before it said hello")
        hello = decode_hello(frames[0])
        if len(frames) > 1:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "it sent more data before its hello was answered")
        if connection.tls is not None:
            connection.tls.principal.check_hello(hello)
        version = choose_version(hello)
        reply = attrs.evolve(admit(hello), version=version)
    except ProtocolError as error:
        refuse(connection, error)
        raise
    connection.send(encode_hello_reply(reply))
    return hello


async def shake_hands_as_client(connection: Connection, hello: Hello) -> HelloReply:
    """Send ``hello``, and return the reply.

    Raises ``ProtocolError`` if the other side closes the connection, rejects the hello, sends an invalid reply, or
    belongs to another cluster than ``hello`` names.
    """
    connection.send(encode_hello(hello))
    frames = await connection.receive_frames()
    if not frames:
        raise ProtocolError(ErrorCode.UNAVAILABLE, "closed before it answered the hello")
    reply = decode_hello_reply(frames[0])
    if connection.tls is not None:
        connection.tls.principal.check_answer(reply, hello.role)
    if reply.error is not None:
        raise ProtocolError(reply.error.code, f"refused the hello: {reply.error.text}")
    if not hello.version_min <= reply.version <= hello.version_max:
        raise ProtocolError(ErrorCode.UNIMPLEMENTED, f"answered with protocol version {reply.version}, not offered")
    # Probes are exempt from this check: an emptied host derives its cluster id from its options, and must still accept
    # the reply of its cluster if that was restored under a new id.
    if hello.cluster_id and not hello.is_probe:
        check_cluster(reply.cluster_id, hello.cluster_id, is_dialing=True)
    if len(frames) > 1:
        connection.unread(frames[1:])
    return reply


def check_cluster(theirs: bytes, ours: bytes, *, is_dialing: bool = False) -> None:
    """Raise ``ProtocolError`` if the cluster ids differ. An empty ``theirs`` (cluster not yet known) is accepted."""
    if theirs and theirs != ours:
        # Both sides show this text, so it names each by its part in the connection.
        dialing, answering = (ours, theirs) if is_dialing else (theirs, ours)
        text = (
            f"the connecting side is part of cluster {dialing.hex()}, but the answering side says that "
            f"{THIS_IS_CLUSTER} {answering.hex()}: a wrong address?"
        )
        raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)


def refuse(connection: Connection, error: ProtocolError) -> None:
    """Queue a hello reply that rejects the connection with ``error``."""
    connection.send(encode_hello_reply(HelloReply(error=HelloRefused(error.code, str(error)))))
