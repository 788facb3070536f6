"""A request of a mounted gateway, on ASGI."""

from __future__ import annotations

import time
from urllib.parse import quote

import anyio

from shardraft.gateway import exchange
from shardraft.gateway.exchange import Backend, Headers, HttpRequest, HttpResponse, Receive, Scope, Send


def path_of(scope: Scope) -> bytes:
    """Return the path below the mount point, still percent-encoded.

    The server's decoded path is lossy: %FE and %FF become the same character.
    """
    path: bytes = (scope.get("raw_path") or quote(scope["path"]).encode()).partition(b"?")[0]
    return exchange.path_below(scope.get("root_path", ""), path)


class AsgiRequest(HttpRequest):
    def __init__(self, backend: Backend, scope: Scope, receive: Receive, send: Send) -> None:
        self.arrived_at = time.monotonic()
        self.backend = backend
        self.router = backend.router
        self.scope = scope
        self.method = scope["method"]
        self.root = scope.get("root_path", "")
        self.path = path_of(scope)
        self.query = scope["query_string"]
        self.headers = {}
        for name, value in scope["headers"]:
            self.headers[name] = self.headers[name] + b", " + value if name in self.headers else value
        self._receive = receive
        self._send = send

    async def _receive_body(self, seconds: float) -> tuple[bytes, bool] | None:
        with anyio.move_on_after(seconds):
            message = await self._receive()
            if message["type"] == "http.disconnect":
                raise exchange.CallerDisconnected
            return message.get("body", b""), not message.get("more_body")
        return None

    async def wait_for_disconnect(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass

    async def respond(self, response: HttpResponse) -> None:
        length = [] if response.status == 304 else [(b"content-length", b"%d" % len(response.body))]
        await self.begin(response.status, response.media_type, [*length, *response.headers])
        await self.write(b"" if self.method == "HEAD" else response.body, is_last=True)

    async def begin(self, status: int, media_type: str, headers: Headers) -> None:
        self.response_started = True
        headers = [(b"content-type", media_type.encode()), *headers, *exchange.COMMON_HEADERS]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def _write_piece(self, data: bytes, is_last: bool) -> None:
        await self._send({"type": "http.response.body", "body": data, "more_body": not is_last})
