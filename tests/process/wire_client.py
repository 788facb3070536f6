"""A minimal client on a blocking socket, for sending valid or invalid frames without the router."""

from __future__ import annotations

import socket
from types import TracebackType
from typing import Self

from shardraft.requests import ClientReply, ClientRequest, ErrorReply
from shardraft.requests.error_texts import LEARNER_STRANDED
from shardraft.types import Endpoint
from shardraft.wire.client import decode_reply, encode_request
from shardraft.wire.framing import FrameDecoder
from shardraft.wire.hello import Hello, HelloReply, Role, decode_hello_reply, encode_hello

ANSWER_SECONDS_MAX = 15.0
FRAME_BYTES_MAX = 16 << 20


class WireClient:
    """A connection to one endpoint. It does not send a hello automatically, and every wait has a timeout."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._socket = socket.create_connection((endpoint.host, endpoint.port), ANSWER_SECONDS_MAX)
        self._decoder = FrameDecoder(FRAME_BYTES_MAX)
        self._frames: list[bytes] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def end(self) -> None:
        """Shut down the sending side of the socket, and keep receiving."""
        self._socket.shutdown(socket.SHUT_WR)

    def frame(self) -> bytes:
        """Return the next frame. Fails if the host closes the connection instead."""
        while not self._frames:
            data = self._socket.recv(1 << 16)
            assert data, "the host closed the connection"
            self._frames = self._decoder.feed(data)
        return self._frames.pop(0)

    def is_closed(self) -> bool:
        """Wait until the host sends data or closes the connection. Returns whether it closed the connection."""
        try:
            return not self._frames and self._socket.recv(1) == b""
        except ConnectionResetError:
            return True

    def wait_until_closed(self) -> bool:
        """Discard incoming data until the host closes the connection, then return True."""
        try:
            while self._socket.recv(1 << 16):
                pass
        except ConnectionResetError:
            pass
        return True

    def send_hello(self, hello: Hello) -> HelloReply:
        self.send(encode_hello(hello))
        return decode_hello_reply(self.frame())

    def hello(self) -> Self:
        """Complete the handshake as an ordinary client."""
        assert self.send_hello(Hello(role=Role.CLIENT)).error is None
        return self

    def ask(self, request: ClientRequest) -> ClientReply:
        self.send(encode_request(request))
        reply = self.reply()
        # A stranded learner sends each client one notice, at any time.
        is_notice = isinstance(reply, ErrorReply) and not reply.request_id and LEARNER_STRANDED in str(reply.error)
        return self.reply() if is_notice else reply

    def reply(self) -> ClientReply:
        return decode_reply(self.frame())


def ask(endpoint: Endpoint, request: ClientRequest) -> ClientReply:
    """Send one request on a new connection, and return the reply."""
    with WireClient(endpoint) as client:
        return client.hello().ask(request)
