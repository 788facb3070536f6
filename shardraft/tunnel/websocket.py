"""A byte stream over WebSocket, on the sans-I/O layer of the ``websockets`` library.

The library does the handshake, masking, control frames, fragments and validation. Ordinary binary frames take a fast
path: the library would hold each back until it is complete, while on a slow link every byte shows that the peer is
alive.
"""

from __future__ import annotations

import json
import logging
import os
import time
from contextlib import suppress
from typing import Final

from websockets.client import ClientProtocol
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Protocol, State
from websockets.server import ServerProtocol
from websockets.uri import parse_uri

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.tunnel.headers import HEADERS_VARIABLE, Pairs, redact
from shardraft.tunnel.https import HttpsSession
from shardraft.tunnel.masking import apply_mask
from shardraft.types import Endpoint

MESSAGE_BYTES_MAX: Final = 0xFFFF
"""The largest message that is sent. Proxies and ASGI servers buffer whole messages."""
RECEIVED_MESSAGE_BYTES_MAX: Final = 1 << 20
HANDSHAKE_BYTES_MAX: Final = 64 << 10
SLOW_FRAMES_MAX: Final = 256
"""The most control frames, fragments and tiny frames that a server accepts in one read from the socket.

These frames are slow to process, so a flood of them would stall a host's main loop.
"""
PROGRESS_SECONDS: Final = 0.25
"""Seconds between the pongs that a server sends while a message arrives slowly.

The pongs show the sender that its data is reaching the server. By itself it can observe delivery only as far as the
first proxy.
"""
BROWSERS_REFUSED: Final = "the tunnel refuses browsers: the request has an Origin header"

_HOW_TO_AUTHENTICATE: Final = (
    f"put its header, such as 'Authorization: Bearer TOKEN', in {HEADERS_VARIABLE} or in open_router's tunnel_headers"
)
_BINARY: Final = 0x82
_MASKED: Final = 0x80
_FAST_BYTES_MIN: Final = 8
_MASK_POOL_BYTES: Final = 1024
_END_OF_HEADERS: Final = b"\r\n\r\n"
_LOGGER: Final = logging.Logger("shardraft.tunnel", logging.CRITICAL)  # Callers report errors, with more context.


class WebSocket:
    """One side of a WebSocket, without I/O. Send all that ``seal`` returns, in order, and pass received bytes to
    ``open``.

    Whenever ``has_output`` is set, also send ``seal(b"")``. Data sealed during the handshake is held until it
    completes.
    """

    def __init__(self, protocol: Protocol, https: HttpsSession | None = None) -> None:
        self.is_established = False
        self.has_output = False
        self.close_reason = ""
        """Set once the WebSocket is closed. The caller then closes the connection."""
        self._protocol = protocol
        self._https = https
        self._is_client = isinstance(protocol, ClientProtocol)
        self._control = b""
        self._held = b""
        self._handshake_bytes = 0
        self._partial = b""
        """The received part of an incomplete HTTP head or frame header."""
        self._remaining = 0
        """Payload bytes of the current frame that have not arrived."""
        self._is_fast = self._is_fragmented = False
        self._mask = b""
        self._progress_due = 0.0
        self._masks: list[bytes] = []

    def why_outdated(self) -> str:
        """Return why the HTTPS connection must close, or ""."""
        return "" if self._https is None else self._https.why_outdated()

    def seal(self, data: bytes) -> bytes:
        size = len(data)
        if size > MESSAGE_BYTES_MAX:
            return b"".join([self.seal(data[at : at + MESSAGE_BYTES_MAX]) for at in range(0, size, MESSAGE_BYTES_MAX)])
        if self.close_reason:
            data = b""
        elif not self.is_established:
            self._held, data = self._held + data, b""
        elif size and self._is_client:
            # Fetch masks in bulk, because each os.urandom call is a system call and releases the GIL.
            if not self._masks:
                pool = os.urandom(_MASK_POOL_BYTES)
                self._masks = [pool[at : at + 4] for at in range(0, _MASK_POOL_BYTES, 4)]
            mask = self._masks.pop()
            header = (0x8280 | size).to_bytes(2) if size < 126 else (0x82FE0000 | size).to_bytes(4)
            data = header + mask + apply_mask(data, mask)
        elif size:
            data = ((0x8200 | size).to_bytes(2) if size < 126 else (0x827E0000 | size).to_bytes(4)) + data
        if self.has_output:
            return self._seal_after_output(data)
        return data if self._https is None else self._https.seal(data)

    def _seal_after_output(self, frame: bytes) -> bytes:
        control, held = self._control, self._held
        self.has_output, self._control, self._held = False, b"", b""
        encrypt = bytes if self._https is None else self._https.seal
        return encrypt(control) + self.seal(held) + encrypt(frame)

    def open(self, data: bytes) -> bytes:
        """Process received ``data`` and return its payload, which may be empty. Raises ``ProtocolError``."""
        if self._https is not None:
            data = self._https.open(data)
        if self._partial:
            data, self._partial = self._partial + data, b""
        if not self.is_established:
            data = self._receive_handshake(data)
        pieces = []
        at, end, slow_frames = 0, len(data), 0
        while at < end and not self.close_reason:
            start = at
            if not self._remaining:
                at = self._begin_frame(data, at)
                if at > end:
                    self._partial = data[start:]
                    break
            piece = data[at : at + self._remaining]
            at += len(piece)
            self._remaining -= len(piece)
            if not self._is_fast:
                slow_frames += 1
                if slow_frames > SLOW_FRAMES_MAX and not self._is_client:
                    raise _invalid(f"more than {SLOW_FRAMES_MAX} control frames or fragments at once")
                piece = self._receive_in_library(data[start:at])
            elif mask := self._mask:
                piece = apply_mask(piece, mask)
                if self._remaining:
                    self._mask = mask[len(piece) % 4 :] + mask[: len(piece) % 4]
                    self._report_progress()
            pieces.append(piece)
        return b"".join(pieces)

    def _begin_frame(self, data: bytes, at: int) -> int:
        """Read the header at ``at`` and return where it ends, which is beyond ``data`` if it is incomplete."""
        end = at + 2
        if end > len(data):
            return end
        size, is_masked = data[at + 1] & ~_MASKED, data[at + 1] >= _MASKED
        if size >= 126:
            end += 2 if size == 126 else 8
            size = int.from_bytes(data[at + 2 : end])
        if is_masked:
            self._mask = data[end : end + 4]
            end += 4
        if end <= len(data):
            self._remaining = size
            self._is_fast = (
                data[at] == _BINARY
                and is_masked != self._is_client
                and _FAST_BYTES_MIN <= size <= RECEIVED_MESSAGE_BYTES_MAX
                and not self._is_fragmented
            )
        return end

    def _receive_in_library(self, data: bytes) -> bytes:
        protocol = self._protocol
        protocol.receive_data(data)
        self._take_control()
        if (close := protocol.close_rcvd) is not None:
            self.close_reason = "the tunnel was closed" + (f": {_printable(close.reason)}" if close.reason else "")
        elif protocol.parser_exc is not None:
            self.close_reason = str(protocol.parser_exc)
            raise _invalid(self.close_reason)
        for frame in protocol.events_received():
            assert isinstance(frame, Frame)
            if frame.opcode is Opcode.TEXT:
                raise _invalid("only binary messages are allowed")
            if frame.opcode in (Opcode.BINARY, Opcode.CONT):
                self._is_fragmented = not frame.fin
                return bytes(frame.data)
        return b""

    def _take_control(self) -> None:
        """Queue the control frames that the ``websockets`` library has produced.

        They replace any unsent ping or pong, as RFC 6455 allows, so that the queue cannot grow if the peer does not
        read.
        """
        if control := b"".join(self._protocol.data_to_send()):
            self._control, self.has_output = control, True

    def _report_progress(self) -> None:
        if (now := time.monotonic()) >= self._progress_due and not self.has_output:
            self._progress_due = now + PROGRESS_SECONDS
            self._protocol.send_pong(b"")
            self._take_control()

    def ping(self) -> None:
        """Send a ping, so that proxies do not close an idle connection.

        No pong is required in return, because a blocking client does not respond while it is idle.
        """
        if self._protocol.state is State.OPEN and not self.has_output:
            self._protocol.send_ping(b"")
            self._take_control()

    def close(self, reason: str = "") -> None:
        if self._protocol.state is State.OPEN:
            self._protocol.send_close(CloseCode.GOING_AWAY, reason)
            self._take_control()
        self.close_reason = self.close_reason or "the tunnel was closed"

    def _receive_handshake(self, data: bytes) -> bytes:
        """Process handshake bytes, and return the data after the handshake, which must not be fed to the library."""
        raise NotImplementedError

    def _feed_handshake(self, data: bytes) -> Request | Response | Frame | None:
        self._handshake_bytes += len(data)
        if self._handshake_bytes + len(self._partial) > HANDSHAKE_BYTES_MAX:
            raise _invalid(f"the handshake is larger than {HANDSHAKE_BYTES_MAX} bytes")
        self._protocol.receive_data(data)
        return next(iter(self._protocol.events_received()), None)


class ClientWebSocket(WebSocket):
    """The client side of a WebSocket, which connects to ``path`` at ``proxy``.

    The request includes ``headers``. ``withheld`` is the reason why configured headers were left out, if they were.
    """

    def __init__(
        self, proxy: Endpoint, path: str, https: HttpsSession | None, headers: Pairs | None = None, withheld: str = ""
    ) -> None:
        uri = parse_uri(f"{'ws' if https is None else 'wss'}://{proxy}{path}")
        protocol = ClientProtocol(uri, max_size=RECEIVED_MESSAGE_BYTES_MAX, logger=_LOGGER)
        super().__init__(protocol, https)
        self._proxy = proxy
        self._headers = headers or []
        self._withheld = withheld
        request = protocol.connect()
        for name, value in self._headers:
            request.headers[name] = value
        request.headers.setdefault("User-Agent", "shardraft")
        protocol.send_request(request)
        self._take_control()

    def _receive_handshake(self, data: bytes) -> bytes:
        self.has_output = True  # There may be an HTTPS handshake message or held data to send.
        if self._handshake_bytes:
            head, rest = data, b""  # The body of an error response.
        elif not b"HTTP/".startswith(data[:5]):
            raise ProtocolError(ErrorCode.UNAVAILABLE, f"{self._proxy} did not answer with HTTP: check the URL")
        elif (length := data.find(_END_OF_HEADERS)) < 0:
            self._partial, head, rest = data, b"", b""
        else:
            head, rest = data[: length + 4], data[length + 4 :]
        response = self._feed_handshake(head)
        if self._protocol.state is State.OPEN:
            self.is_established = True
            return rest
        response = response or self._feed_handshake(rest)
        if isinstance(response, Response) and response.status_code != 101:
            text = f"{self._proxy} answered HTTP {response.status_code}: {self._explain(response)}"
            if self._withheld:
                text += f" (the tunnel headers were not sent: {self._withheld})"
            raise ProtocolError(ErrorCode.UNAVAILABLE, text)
        if (error := self._protocol.handshake_exc) is not None:
            text = f"the WebSocket handshake with {self._proxy} failed: {self._quote(error)}"
            raise ProtocolError(ErrorCode.UNAVAILABLE, text)
        return b""

    def _quote(self, answer: object) -> str:
        return _printable(redact(str(answer), self._headers))

    def _explain(self, response: Response) -> str:
        status = response.status_code
        with suppress(ValueError, KeyError, TypeError, RecursionError):
            problem = json.loads(response.body)
            if problem["code"] == "tunnel_refused" or status >= 500:
                return self._quote(problem["detail"])
        if status >= 500:
            return "the proxy cannot reach the host or gateway behind it"
        if 300 <= status < 400:
            return "redirects are not followed, so use the final URL, or authenticate if this leads to a login page"
        if status in (401, 407) and self._headers:
            return "authentication failed: the proxy rejected the tunnel headers, so check that they are current"
        if status in (401, 407):
            return "the proxy requires authentication" + ("" if self._withheld else f": {_HOW_TO_AUTHENTICATE}")
        advice = "check the URL, that the gateway runs with --http-tunnel, and that proxies forward WebSocket upgrades"
        return advice + (" and accept your authentication" if status == 403 else "")


class ServerWebSocket(WebSocket):
    """The server side of a WebSocket. ``open`` answers a complete request, and raises if it rejects the request."""

    def __init__(self) -> None:
        self._server = ServerProtocol(max_size=RECEIVED_MESSAGE_BYTES_MAX, logger=_LOGGER)
        super().__init__(self._server)

    def _receive_handshake(self, data: bytes) -> bytes:
        head, end, rest = data.partition(_END_OF_HEADERS)
        self._partial = b"" if end else data
        request = self._feed_handshake(head + end if end else b"")
        if not end:
            return b""
        if not isinstance(request, Request) or rest:
            self._control, self.has_output = self._server.reject(400, "malformed request\n").serialize(), True
            raise _invalid("malformed request, or data before the handshake was answered")
        # Any web page may open a WebSocket to loopback or an internal address, and browsers always send this header.
        is_browser = "Origin" in request.headers
        response = self._server.reject(403, BROWSERS_REFUSED + "\n") if is_browser else self._server.accept(request)
        self._server.send_response(response)
        self._take_control()
        if is_browser:
            raise ProtocolError(ErrorCode.PERMISSION_DENIED, BROWSERS_REFUSED)
        if self._server.state is not State.OPEN:
            raise _invalid(_printable(str(self._server.handshake_exc)))
        self.is_established = True
        return b""


def _printable(text: str) -> str:
    """Truncate and sanitize text from an unauthenticated peer, for a log or terminal."""
    return "".join(letter if letter.isprintable() else " " for letter in text[:300])


def _invalid(reason: str) -> ProtocolError:
    return ProtocolError(ErrorCode.INVALID_ARGUMENT, f"WebSocket error: {reason}")
