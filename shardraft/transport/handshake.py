"""The hello exchange: one message in each direction, before any other frame (docs/protocol/connections.md).

The connecting side sends nothing more until it has the reply, so ``HELLO_BYTES_MAX`` bounds what an unknown peer may
send. Both handshake functions need the connection's writer to be running, and the caller must apply a timeout.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias

import attrs

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.requests.error_texts import THIS_IS_CLUSTER
from shardraft.tls.credentials import Credentials
from shardraft.transport.connection import Connection
from shardraft.transport.pacing import HandshakePacer
from shardraft.wire.hello import (
    Hello,
    HelloRefused,
    HelloReply,
    Role,
    choose_version,
    decode_hello,
    decode_hello_reply,
    encode_hello,
    encode_hello_reply,
)

Admission: TypeAlias = Callable[[Hello], HelloReply]
"""Returns the reply to a hello with a supported version, or raises ``ProtocolError`` to reject it.

The caller fills in the reply's ``version`` and ``compresses``.
"""


class TlsAcceptor:
    """Accepts TLS connections. With ``takes_plain``, it also accepts connections without TLS."""

    def __init__(self, credentials: Credentials, *, takes_plain: bool) -> None:
        self._credentials = credentials
        self.takes_plain = takes_plain

    async def accept(self, connection: Connection, pacer: HandshakePacer) -> None:
        """Perform the TLS handshake, if any, in the slots that ``pacer`` grants.

        Raises ``ProtocolError`` if it fails, or if TLS is required and missing.
        """
        await connection.accept_tls(self._credentials, pacer.wait_for_slot)
        if connection.tls is None and not self.takes_plain:
            text = "this port requires TLS and got plain text: connect with --certificates or SHARDRAFT_CERTIFICATES"
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)


async def shake_hands_as_server(
    connection: Connection, admit: Admission, accept_tls: Callable[[Connection], Awaitable[None]] | None = None
) -> Hello:
    """Receive a hello, send the reply, and return the hello.

    Raises ``ProtocolError`` if the other side closes the connection, sends something else, or is rejected. An error
    reply has then been queued.
    """
    try:
        await connection.accept_websocket()
        if accept_tls is not None:
            await accept_tls(connection)
        frames = await connection.receive_frames()
        if not frames:
            raise ProtocolError(ErrorCode.UNAVAILABLE, "closed before it said hello")
        hello = decode_hello(frames[0])
        if len(frames) > 1:
            raise ProtocolError(ErrorCode.INVALID_ARGUMENT, "it sent more data before its hello was answered")
        if connection.tls is not None:
            connection.tls.principal.check_hello(hello)
        reply = encoded_reply_to(hello, admit)
    except ProtocolError as error:
        refuse(connection, error)
        raise
    connection.send(reply)
    return hello


def encoded_reply_to(hello: Hello, admit: Admission) -> bytes:
    """Return the frame that accepts ``hello``. Raises ``ProtocolError`` if the hello is rejected."""
    version = choose_version(hello)
    return encode_hello_reply(attrs.evolve(admit(hello), version=version, compresses=gets_compression(hello)))


def gets_compression(hello: Hello) -> bool:
    """Returns whether to compress the frames for the sender of ``hello``."""
    return hello.wants_compression and hello.role is Role.LEARNER and not hello.is_probe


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
            f"{THIS_IS_CLUSTER} {answering.hex()}: a wrong address? "
            "Founders also need the same --peer ids, --shards, --voters, --partitioning and --cluster"
        )
        raise ProtocolError(ErrorCode.PERMISSION_DENIED, text)


def refuse(connection: Connection, error: ProtocolError) -> None:
    """Queue a hello reply that rejects the connection with ``error``."""
    connection.send(encoded_refusal(error))


def encoded_refusal(error: ProtocolError) -> bytes:
    return encode_hello_reply(HelloReply(error=HelloRefused(error.code, str(error))))
