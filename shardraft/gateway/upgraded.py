"""A WebSocket on the gateway's own server, presented to the app as ASGI.

uvicorn's WebSocket protocols would replace ``BoundedProtocol`` on the transport, which would remove TLS and the limits
on connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from uvicorn.protocols.http.flow_control import HIGH_WATER_LIMIT, FlowControl
from uvicorn.protocols.http.httptools_impl import STATUS_LINE

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.gateway.exchange import PROBLEM, Problem, Receive, Scope, Send
from shardraft.tunnel.websocket import ServerWebSocket


class UpgradedConnection:
    """A connection that was upgraded to a WebSocket.

    ``request`` is the HTTP head of the upgrade request. Raises ``Problem`` if the handshake is invalid.
    """

    def __init__(self, request: bytes, transport: asyncio.Transport, flow: FlowControl) -> None:
        self._transport = transport
        self._flow = flow
        self._websocket = ServerWebSocket()
        try:
            self._websocket.open(request)
        except ProtocolError as error:
            raise Problem(
                403 if error.code is ErrorCode.PERMISSION_DENIED else 400, "tunnel_refused", str(error)
            ) from None
        self._received = bytearray()
        self._changed = asyncio.Event()
        self._is_announced = self._is_accepted = self._is_closed = False
        self._status = 500

    async def run(self, app: Callable[[Scope, Receive, Send], Awaitable[None]], scope: Scope) -> None:
        try:
            await app(
                {**scope, "type": "websocket", "extensions": {"websocket.http.response": {}}}, self._receive, self._send
            )
        finally:
            self.close()

    def data_received(self, data: bytes) -> None:
        if not data or self._is_closed:
            return
        if not self._is_accepted:  # A client must wait for the handshake response before it sends data.
            self.close()
            return
        try:
            self._received += self._websocket.open(data)
        except ProtocolError:
            self.close("invalid WebSocket frame")
        if len(self._received) > HIGH_WATER_LIMIT:
            self._flow.pause_reading()
        if self._websocket.close_reason:
            self.close()
        elif self._websocket.has_output and not self._flow.write_paused:
            self._write(b"")
        self._changed.set()

    def ping(self) -> None:
        self._websocket.ping()
        self._write(b"")

    def close(self, reason: str = "") -> None:
        self._websocket.close(reason)
        self._write(b"")
        self._is_closed = True
        self._changed.set()
        if not self._transport.is_closing():
            self._transport.close()

    def _write(self, data: bytes) -> None:
        if self._is_accepted and not self._transport.is_closing():
            self._transport.write(self._websocket.seal(data))

    async def _receive(self) -> MutableMapping[str, Any]:
        if not self._is_announced:
            self._is_announced = True
            return {"type": "websocket.connect"}
        while not self._received:
            if self._is_closed:
                return {"type": "websocket.disconnect"}
            self._changed.clear()
            self._flow.resume_reading()
            await self._changed.wait()
        data, self._received = bytes(self._received), bytearray()
        return {"type": "websocket.receive", "bytes": data}

    async def _send(self, message: MutableMapping[str, Any]) -> None:
        match message["type"]:
            case "websocket.send":
                self._write(message["bytes"])
                await self._flow.drain()
            case "websocket.accept":
                self._is_accepted = True
                self._write(b"")
            case "websocket.close":
                self.close(message.get("reason", ""))
            case "websocket.http.response.start":
                self._status = message["status"]
            case "websocket.http.response.body" if not self._transport.is_closing():
                head = f"content-type: {PROBLEM}\r\ncontent-length: {len(message['body'])}\r\nconnection: close\r\n\r\n"
                self._transport.write(STATUS_LINE[self._status] + head.encode() + message["body"])
