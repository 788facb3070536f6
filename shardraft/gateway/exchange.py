"""One request and its answer, on ASGI: bodies within their limits, and errors as problem documents (RFC 9457)."""

from __future__ import annotations

import base64
import json
import math
import re
import time
from collections.abc import Awaitable, Callable, MutableMapping, Sequence
from http import HTTPStatus
from typing import Any, Final, TypeAlias

import anyio
import attrs

from shardraft.errors import Conflict, ErrorCode, Overloaded, ShardraftError, TooLarge, TooStale
from shardraft.gateway.limits import PIECE_BYTES, GatewayLimits, Usage
from shardraft.gateway.ui.survey import SharedSurvey
from shardraft.tls.roles import Principal
from shardraft_router import Router

Scope: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send: TypeAlias = Callable[[MutableMapping[str, Any]], Awaitable[None]]
Headers: TypeAlias = Sequence[tuple[bytes, bytes]]

JSON: Final = "application/json"
PROBLEM: Final = "application/problem+json"
OCTETS: Final = "application/octet-stream"
EVENTS: Final = "text/event-stream"
TEXT: Final = "text/plain; charset=utf-8"

# A value must not be run as a script or shown as a page, and no cache may make a read older than it says.
_ALWAYS: Final = (
    (b"cache-control", b"no-store"),
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
)
_STATUS_OF: Final = {
    ErrorCode.INVALID_ARGUMENT: 400,
    ErrorCode.PERMISSION_DENIED: 403,
    ErrorCode.COMPACTED: 410,
    ErrorCode.CONFLICT: 412,
    ErrorCode.TOO_LARGE: 413,
    ErrorCode.UNIMPLEMENTED: 501,
}
"""Any other error is the cluster's: 503 where nothing was applied, and 504 where that is unknown."""


@attrs.frozen(slots=True)
class HttpResponse:
    status: int
    media_type: str
    body: bytes
    headers: Headers = ()


def json_response(value: object, headers: Headers = ()) -> HttpResponse:
    return HttpResponse(200, JSON, json.dumps(value).encode() + b"\n", headers)


def text_field(name: str, data: bytes) -> dict[str, Any]:
    """Bytes in JSON, as in an export: text under ``name`` where they are UTF-8, else under ``name_base64``."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


class Problem(Exception):
    """A refusal. ``code`` is for programs, ``detail`` for people, and ``members`` are added to the document."""

    def __init__(self, status: int, code: str, detail: str, headers: Headers = (), **members: object) -> None:
        super().__init__(detail)
        self.status = status
        self.headers = headers
        title = HTTPStatus(status).phrase
        self.document = {"title": title, "status": status, "code": code, "detail": detail, "applied": "no", **members}

    @classmethod
    def of(cls, error: ShardraftError) -> Problem:
        status = _STATUS_OF.get(error.code, 503) if error.applied == "no" else 504
        members: dict[str, object] = {"applied": error.applied}
        if isinstance(error, Conflict):
            members["found_revision"] = error.found_revision
            members |= {} if error.key is None else text_field("key", error.key)
        elif isinstance(error, TooStale):
            members["age_seconds"] = error.age_seconds
        seconds = math.ceil(error.retry_after_ms / 1000) if isinstance(error, Overloaded) else 1
        headers = [(b"retry-after", b"%d" % seconds)] if status == 503 else []
        cause = str(error.__cause__ or "")
        detail = str(error) if cause in str(error) else f"{error}: {cause}"
        return cls(status, error.code.name.lower(), detail, headers, **members)

    @property
    def response(self) -> HttpResponse:
        return HttpResponse(self.status, PROBLEM, json.dumps(self.document).encode() + b"\n", self.headers)


class CallerLeft(Exception):
    """The connection ended before the request did: there is nothing to do, and nobody to tell."""


@attrs.frozen(slots=True)
class Backend:
    """What all requests of a gateway share. ``near`` is the host or learner that it stands for, if any."""

    router: Router
    near: str | None
    limits: GatewayLimits
    usage: Usage
    listings: anyio.Semaphore
    survey: SharedSurvey


class HttpRequest:
    """``key`` and ``arguments`` are filled in once the route is known; ``root`` is where the app is mounted."""

    def __init__(self, backend: Backend, scope: Scope, receive: Receive, send: Send) -> None:
        self.backend = backend
        self.router = backend.router
        self.scope = scope
        self.method: str = scope["method"]
        self.root: str = scope.get("root_path", "")
        self.headers: dict[bytes, bytes] = {}
        for name, value in scope["headers"]:
            self.headers[name] = self.headers[name] + b", " + value if name in self.headers else value
        self.key = b""
        self.arguments: dict[str, Any] = {}
        self.authorize: Callable[[Sequence[bytes]], None]
        """Raises ``PermissionDenied`` unless the caller may use these keys. Set only for ``Touches.BODY``."""
        self.caller: Principal | None = None
        """Set at admission if the caller has a certificate."""
        self.is_answering = False
        self._receive = receive
        self._send = send
        self._held_bytes = 0

    @property
    def timeout_seconds(self) -> float | None:
        return self.arguments.get("timeout")

    def hold(self, size: int) -> None:
        """This request keeps ``size`` bytes in memory from now on. Raises ``Overloaded``."""
        size = size if size > PIECE_BYTES else 0
        if size != self._held_bytes:
            self.backend.usage.hold(size - self._held_bytes)
            self._held_bytes = size

    async def body(self, bytes_max: int) -> bytes:
        """The whole body; one that announces too much is refused before any of it is asked for."""
        announced = self.headers.get(b"content-length", b"")
        if re.fullmatch(rb"\d{1,20}", announced) and int(announced) > bytes_max:
            raise TooLarge(f"a body of {int(announced)} bytes is above the limit of {bytes_max}")
        if self.headers.get(b"content-encoding", b"identity").lower() != b"identity":
            raise Problem(415, "encoded_body", "compressed bodies are not supported: leave out Content-Encoding")
        limits = self.backend.limits
        end = time.monotonic() + limits.body_ms_max / 1000
        body = bytearray()
        while (left := end - time.monotonic()) > 0:
            with anyio.move_on_after(min(left, limits.body_silence_ms_max / 1000)) as waiting:
                message = await self._receive()
            if waiting.cancelled_caught:
                break
            if message["type"] == "http.disconnect":
                raise CallerLeft
            body += message.get("body", b"")
            if len(body) > bytes_max:
                raise TooLarge(f"the body is above the limit of {bytes_max} bytes")
            self.hold(len(body))
            if not message.get("more_body"):
                return bytes(body)
        raise Problem(408, "request_timeout", f"the body did not arrive in time; {len(body)} bytes of it came")

    async def until_caller_leaves(self) -> None:
        """Sending does not tell: it returns silently once the caller is gone."""
        while (await self._receive())["type"] != "http.disconnect":
            pass

    async def respond(self, response: HttpResponse) -> None:
        length = [] if response.status == 304 else [(b"content-length", b"%d" % len(response.body))]
        await self.begin(response.status, response.media_type, [*length, *response.headers])
        await self.write(b"" if self.method == "HEAD" else response.body, is_last=True)

    async def begin(self, status: int, media_type: str, headers: Headers) -> None:
        self.is_answering = True
        headers = [(b"content-type", media_type.encode()), *headers, *_ALWAYS]
        await self._send({"type": "http.response.start", "status": status, "headers": headers})

    async def write(self, data: bytes, *, is_last: bool = False) -> None:
        """In pieces, so that what a slow reader has not taken stays here, where it is counted."""
        for start in range(0, len(data) or 1, PIECE_BYTES):
            end = start + PIECE_BYTES
            more = end < len(data) or not is_last
            await self._send({"type": "http.response.body", "body": data[start:end], "more_body": more})
