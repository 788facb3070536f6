"""The tunnel: copies bytes between an ASGI WebSocket and a member of the cluster (docs/http/tunnel.md, "Security")."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from contextlib import suppress
from random import SystemRandom
from typing import Final
from urllib.parse import unquote

import anyio
from anyio.abc import SocketStream
from anyio.lowlevel import RunVar

from shardraft.errors import ShardraftError
from shardraft.gateway.exchange import Problem, Receive, Scope, Send
from shardraft.gateway.limits import GatewayLimits
from shardraft.platform.names import why_timed_out
from shardraft.tls.session import begins_tls
from shardraft.tunnel.allow_list import AllowList
from shardraft.tunnel.urls import TUNNEL_PATH
from shardraft.types import Endpoint, is_endpoint
from shardraft_router import Router
from shardraft_router.runtime.connecting import connect_to_any, find_addresses
from shardraft_router.runtime.driver import why_failed
from shardraft_router.runtime.members import hosts_require_tls, member_addresses, refresh_members

LOOKUP_SECONDS_MAX: Final = 1.0
DIAL_SECONDS_MAX: Final = 1.5
"""The timeout for connecting to a host or learner.

Like ``LOOKUP_SECONDS_MAX``, it is shorter than a client's own timeout, so that the client receives the error.
"""
LOOKUP_INTERVAL_SECONDS: Final = 0.25
"""The minimum time between queries for the cluster's member list, which a request for an unknown address causes."""
_CANDIDATES_MAX: Final = 8
_READ_BYTES: Final = 0xFFFF
_DISCONNECTED: Final = (OSError, anyio.BrokenResourceError, anyio.ClosedResourceError, anyio.EndOfStream)
_MEMBER_CLOSED: Final = "the host closed the connection"
_TLS_REQUIRED: Final = "this gateway requires TLS: connect with --certificates or SHARDRAFT_CERTIFICATES"


def tunnel_refusal(status: int, detail: str) -> Problem:
    return Problem(status, "tunnel_refused", detail)


async def refuse_websocket(scope: Scope, send: Send, problem: Problem) -> None:
    """Reject the handshake with ``problem``, or with a bare 403 if the ASGI server cannot send a response body."""
    if "websocket.http.response" not in (scope.get("extensions") or ()):
        await send({"type": "websocket.close"})
        return
    response = problem.response
    headers = [(b"content-type", response.media_type.encode())]
    await send({"type": "websocket.http.response.start", "status": response.status, "headers": headers})
    await send({"type": "websocket.http.response.body", "body": response.body})


class Tunnel:
    """Relays WebSockets to hosts and learners.

    With ``requires_tls``, only TLS traffic is relayed, so the member checks the certificate of every caller.
    """

    def __init__(self, allowed: Iterable[str], limits: GatewayLimits, *, requires_tls: bool) -> None:
        self.connections = 0
        self._allowed = AllowList(allowed)
        self._configured: list[str] = []
        self._limits = limits
        self._requires_tls = requires_tls
        self._members_are_authenticated = False
        self._lookup_began = -math.inf
        self._lookup_lock: RunVar[anyio.Lock | None] = RunVar("shardraft tunnel", None)

    def add_configured(self, endpoints: Iterable[str]) -> None:
        """Add addresses of hosts or learners that the operator configured. They are implicitly on the allow-list.

        Until a host has reported the cluster's members, these addresses serve as the member list, so that hosts can
        found a cluster through the tunnel.
        """
        self._configured = list(dict.fromkeys([*self._configured, *filter(is_endpoint, endpoints)]))

    async def serve(self, router: Router, path: bytes, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one WebSocket until either side closes. Raises ``Problem``, but only before accepting it."""
        if any(name == b"origin" for name, _ in scope["headers"]):
            raise tunnel_refusal(403, "the tunnel refuses browsers: the request has an Origin header")
        target = _target_of(path)
        if self.connections >= self._limits.tunnels_max:
            raise tunnel_refusal(
                503, f"this gateway has reached its limit of {self._limits.tunnels_max} tunnel connections"
            )
        self.connections += 1
        try:
            async with await _dial(await self._candidates(router, target)) as member:
                with suppress(OSError):  # Some ASGI servers raise OSError once the caller has disconnected.
                    await send({"type": "websocket.accept"})
                    await self._relay(member, receive, send)
        finally:
            self.connections -= 1

    async def _candidates(self, router: Router, target: str | None) -> list[str]:
        with suppress(Problem):
            return self._permitted(router, target)
        await self._look_up_members(router)
        return self._permitted(router, target)

    def _permitted(self, router: Router, target: str | None) -> list[str]:
        members = member_addresses(router) or self._configured
        if target is not None:
            if target not in members:
                raise tunnel_refusal(403, f"{target} is not the advertised address of a known host or learner")
            members = [target]
        if not members:
            raise tunnel_refusal(502, "the gateway has not reached any host yet")
        if self._members_are_authenticated:
            return members
        if allowed := [each for each in members if each in self._configured or Endpoint.of(each) in self._allowed]:
            return allowed
        remedy = (
            "check that the gateway can reach the hosts, or start it" if self._requires_tls else "start the gateway"
        )
        raise tunnel_refusal(
            403,
            f"{members[0]} is not on the tunnel's allow-list, which applies unless hosts and gateway require TLS: "
            f"{remedy} with --http-tunnel-allow {members[0]}",
        )

    async def _look_up_members(self, router: Router) -> None:
        """Refresh the list of hosts and learners, so that a member that has just joined is found.

        Concurrent calls share a query, but only if that query began after the call.
        """
        asked = time.monotonic()
        lock = self._lookup_lock.get() or anyio.Lock()
        self._lookup_lock.set(lock)
        async with lock:
            if self._lookup_began > asked:
                return
            await anyio.sleep(max(0.0, self._lookup_began + LOOKUP_INTERVAL_SECONDS - time.monotonic()))
            self._lookup_began = time.monotonic()
            with suppress(ShardraftError):
                if not self._requires_tls or self._members_are_authenticated:
                    await refresh_members(router, LOOKUP_SECONDS_MAX)
                else:
                    self._members_are_authenticated = await hosts_require_tls(router, LOOKUP_SECONDS_MAX)

    async def _relay(self, member: SocketStream, receive: Receive, send: Send) -> None:
        async def copy_to_caller() -> None:
            with suppress(*_DISCONNECTED):
                while True:
                    await send({"type": "websocket.send", "bytes": await member.receive(_READ_BYTES)})
            tasks.cancel_scope.cancel()

        reason: str | None = _MEMBER_CLOSED
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(copy_to_caller)
            with suppress(*_DISCONNECTED):
                reason = await self._copy_to_member(member, receive)
            tasks.cancel_scope.cancel()
        if reason is not None:
            await send({"type": "websocket.close", "code": 1001, "reason": reason})

    async def _copy_to_member(self, member: SocketStream, receive: Receive) -> str | None:
        """Copy the caller's WebSocket messages to ``member``, the socket of a host or learner.

        Returns the reason to close the WebSocket with, or None if the caller has closed it.
        """
        expects_tls = self._requires_tls
        while (message := await receive())["type"] == "websocket.receive":
            data = message.get("bytes")
            if data is None:
                return "only binary messages are allowed"
            if expects_tls and not begins_tls(data):
                return _TLS_REQUIRED  # A host that is migrating to TLS would grant a plain-text caller every right.
            expects_tls = False
            with anyio.move_on_after(self._limits.unread_ms_max / 1000) as sending:
                await member.send(data)
            if sending.cancelled_caught:
                return "the host has stopped reading"
        return None


def _target_of(path: bytes) -> str | None:
    found = TUNNEL_PATH.fullmatch(path)
    if found is None:
        raise tunnel_refusal(404, "there is no tunnel at this path: use the gateway's base URL, without /raft or /v1")
    try:
        return str(Endpoint.of(unquote(found[1]))) if found[1] else None
    except ValueError:
        raise tunnel_refusal(400, "the path must be /raft or /raft/HOST:PORT") from None


async def _dial(candidates: list[str]) -> SocketStream:
    failures = []
    for candidate in map(Endpoint.of, candidates[:_CANDIDATES_MAX]):
        try:
            with anyio.fail_after(DIAL_SECONDS_MAX):
                addresses = await find_addresses(candidate.host)
                # A hung host still accepts connections, and only the caller sees the hello. Its retry must try others.
                SystemRandom().shuffle(addresses)
                return await connect_to_any(addresses, candidate.port)
        except TimeoutError:
            failures.append(f"{candidate} ({why_timed_out(candidate.host, 'timed out')})")
        except (OSError, ValueError) as error:
            failures.append(f"{candidate} ({why_failed(error)})")
    raise tunnel_refusal(502, f"the gateway cannot connect to {', '.join(failures)}")
