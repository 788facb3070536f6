"""Watches as server-sent events. Each event's id is a token that resumes the watch after that event, at any gateway."""

from __future__ import annotations

import json
from typing import Final

import anyio

from shardraft.errors import Overloaded, ShardraftError
from shardraft.gateway.exchange import EVENTS, HttpRequest, Problem, text_field
from shardraft.gateway.limits import PIECE_BYTES
from shardraft_router import Change, Watch

_UNBUFFERED: Final = ((b"x-accel-buffering", b"no"),)
_CAPACITY_POLL_SECONDS: Final = 0.25


async def watch_key(request: HttpRequest) -> None:
    await _EventStream(request).run(request.key, b"")


async def watch_prefix(request: HttpRequest) -> None:
    await _EventStream(request).run(None, request.key)


class _EventStream:
    """Streams one watch to a caller.

    If the caller reads too slowly, the watch is closed and later reopened at its token, so changes do not accumulate in
    memory.
    """

    def __init__(self, request: HttpRequest) -> None:
        self._request = request
        self._limits = request.backend.limits
        # Prefer the Last-Event-ID header. A reconnecting browser repeats the original URL, so the token in the query is
        # older.
        self._token: str | None = request.arguments.get("Last-Event-ID") or request.arguments.get("token")
        self._is_lagging = False

    async def run(self, key: bytes | None, prefix: bytes) -> None:
        request = self._request
        try:
            while True:
                async with request.router.watch(
                    key=key, prefix=prefix, token=self._token, timeout_seconds=request.timeout_seconds
                ) as watch:
                    if not request.response_started:
                        await request.begin(200, EVENTS, _UNBUFFERED)
                        if request.method == "HEAD":
                            return
                        await request.write(_event("ready", watch.token, {}))
                    await self._relay(watch)
        except ShardraftError as error:
            if not request.response_started:
                raise
            await request.write(_event("error", None, Problem.of(error).document))

    async def _relay(self, watch: Watch) -> None:
        self._is_lagging = False
        while not self._is_lagging:
            change = await watch.next(self._limits.heartbeat_ms / 1000)
            if change is None:
                await self._request.write(self._heartbeat(watch.token))
                continue
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._close_when_lagging, watch)
                await self._send(change, watch)
                tasks.cancel_scope.cancel()

    def _heartbeat(self, token: str | None) -> bytes:
        if self._request.arguments.get("heartbeat") == "event":
            return _event("heartbeat", token, {})
        return f"id: {token}\n\n".encode()

    async def _close_when_lagging(self, watch: Watch) -> None:
        await anyio.sleep(self._limits.lag_ms_max / 1000)
        self._is_lagging = True
        await watch.aclose()

    async def _send(self, first: Change, watch: Watch) -> None:
        """Send ``first`` and any other changes that are ready, up to about ``PIECE_BYTES``."""
        change: Change | None = first
        events = b""
        while change is not None:
            await self._wait_for_capacity(len(change.value or b""))
            self._token = change.token
            events += _event("delete" if change.value is None else "put", self._token, _fields(change))
            try:
                change = await watch.next(0) if len(events) < PIECE_BYTES else None
            except ShardraftError:
                change = None  # Send the changes collected so far. The watch raises the error again at the next call.
        await self._request.write(events)
        self._request.hold(0)

    async def _wait_for_capacity(self, size: int) -> None:
        while True:
            try:
                return self._request.hold(size)
            except Overloaded:
                await anyio.sleep(_CAPACITY_POLL_SECONDS)


def _fields(change: Change) -> dict[str, object]:
    value = {} if change.value is None else text_field("value", change.value)
    return {**text_field("key", change.key), **value, "revision": change.revision}


def _event(kind: str, token: str | None, data: object) -> bytes:
    identity = "" if token is None else f"id: {token}\n"
    return f"event: {kind}\n{identity}data: {json.dumps(data)}\n\n".encode()
