"""A WebSocket on the gateway's own server, presented to the app as ASGI."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.gateway.caller_socket import READ_BYTES, CallerSocket
from shardraft.gateway.connection import log_exception
from shardraft.gateway.exchange import PROBLEM, Problem, Receive, Scope, Send
from shardraft.gateway.served_request import encode_refusal
from shardraft.tunnel.websocket import ServerWebSocket


class UpgradedConnection:
    """A connection that was upgraded to a WebSocket.

    ``request`` is the HTTP head of the upgrade request. Raises ``Problem`` if the handshake is invalid.
    """

    def __init__(self, request: bytes, scope: Scope, socket: CallerSocket) -> None:
        self._scope = {**scope, "type": "websocket", "extensions": {"websocket.http.response": {}}}
        self._socket = socket
        self._websocket = ServerWebSocket()
        try:
            self._websocket.open(request)
        except ProtocolError as error:
            raise Problem(
                403 if error.code is ErrorCode.PERMISSION_DENIED else 400, "tunnel_refused", str(error)
            ) from None
        self._received = bytearray()
        self._changed = asyncio.Event()
        self._is_announced = self._is_accepted = False
        self._status = 500

    async def run(self, app: Callable[[Scope, Receive, Send], Awaitable[None]]) -> None:
        try:
            await app(self._scope, self._receive, self._send)
        except Exception:
            log_exception()
        finally:
            self.close()

    def data_received(self, data: bytes) -> None:
        if not data:
            return
        if not self._is_accepted:  # A client must wait for the handshake response before it sends data.
            self.close()
            return
        try:
            self._received += self._websocket.open(data)
        except ProtocolError:
            self.close("invalid WebSocket frame")
        if len(self._received) > READ_BYTES:
            self._socket.set_reading(False)
        if self._websocket.close_reason:
            self.close()
        elif self._websocket.has_output and not self._socket.unsent:
            self._write(b"")
        self._changed.set()

    def notify(self) -> None:
        """Resume the tasks that wait, because the socket has drained or closed."""
        self._changed.set()

    def ping(self) -> None:
        self._websocket.ping()
        self._write(b"")

    def close(self, reason: str = "") -> None:
        self._websocket.close(reason)
        self._write(b"")
        self._socket.close(lingers=False)

    def _write(self, data: bytes) -> None:
        if self._is_accepted and not self._socket.is_closing:
            self._socket.write(self._websocket.seal(data))

    async def _receive(self) -> MutableMapping[str, Any]:
        if not self._is_announced:
            self._is_announced = True
            return {"type": "websocket.connect"}
        while not self._received:
            if self._socket.is_closing:
                return {"type": "websocket.disconnect"}
            self._changed.clear()
            self._socket.set_reading(True)
            await self._changed.wait()
        data, self._received = bytes(self._received), bytearray()
        return {"type": "websocket.receive", "bytes": data}

    async def _send(self, message: MutableMapping[str, Any]) -> None:
        match message["type"]:
            case "websocket.send":
                self._write(message["bytes"])
                while self._socket.unsent:
                    self._changed.clear()
                    await self._changed.wait()
            case "websocket.accept":
                self._is_accepted = True
                self._write(b"")
            case "websocket.close":
                self.close(message.get("reason", ""))
            case "websocket.http.response.start":
                self._status = message["status"]
            case "websocket.http.response.body":
                self._socket.write(encode_refusal(self._status, PROBLEM, message["body"]))
