"""Runs each request of the gateway's own server in the cheapest way that its route allows.

- A get of one key without conditions needs no coroutine: ``_PlainGet`` calls the same code before and after the read.
- Any other get, put or delete of one key runs its handler without a task.
- All other requests run in a task, because their handlers use timers or cancel scopes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Hashable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import attrs

from shardraft.errors import ShardraftError
from shardraft.gateway import keys
from shardraft.gateway.admission import authorize_locks
from shardraft.gateway.app import Gateway
from shardraft.gateway.connection import log_exception
from shardraft.gateway.exchange import TEXT, HttpResponse, Problem
from shardraft.gateway.limits import PIECE_BYTES
from shardraft.gateway.parameters import unquote
from shardraft.gateway.routes import HttpRoute
from shardraft.gateway.served_request import ServedRequest
from shardraft_router import ReadPolicy
from shardraft_router.runtime.callback_router import CallbackRouter

if TYPE_CHECKING:
    from shardraft.gateway.upgraded import UpgradedConnection

_Plan: TypeAlias = tuple[HttpRoute, Mapping[str, Any], ReadPolicy | None]
"""A route, its arguments, and for a plain get, the read policy."""

PLANS_MAX: Final = 256
"""How many kinds of requests are remembered. Each is smaller than ``head_bytes_max``, and lasts a second at most."""
_KEYS: Final = b"/v1/kv/"
_PLAIN_ARGUMENTS: Final = frozenset(["policy", "max_age", "at_least", "timeout"])
_INTERNAL_ERROR: Final = HttpResponse(500, TEXT, b"Internal Server Error", [(b"connection", b"close")])


class Dispatch:
    """Starts requests in the running event loop. An exception ends only its own request."""

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self.tasks: set[asyncio.Task[None]] = set()
        self._router = CallbackRouter(gateway.router)
        self._backend = attrs.evolve(gateway._backend(), relay=self._router.relay)
        self._needs_tasks = False
        self._plans: dict[Hashable, _Plan] = {}
        """The kinds of requests that passed all checks, by their method, query and headers."""
        self.refresh()

    def refresh(self) -> None:
        """Forget the plans, because the allowed host names can change. Call this each second."""
        self._plans.clear()
        self._needs_tasks = CallbackRouter.is_instrumented()
        if not self._router.is_usable:  # A router that has failed is replaced.
            self._router = CallbackRouter(self.gateway.router)

    def start_request(self, request: ServedRequest) -> None:
        request.backend, router = self._backend, self._router
        path, query = request.path, request.query
        # A write that a lock guards queries the lock, which needs a task. Parameter names can be percent-encoded.
        may_be_guarded = request.method != "GET" and (b"lock" in query or b"%" in query)
        if not path.startswith(_KEYS) or path == _KEYS or may_be_guarded or self._needs_tasks or not router.is_usable:
            request.router, request.changed = self._backend.router, asyncio.Event()
            self._start_task(self._serve(request))
            return
        request.router = router
        try:
            route, _, policy = self._admit(request)
            if policy is not None:
                _PlainGet(self.gateway, router, request, policy)
                return
        except Exception:  # ``Gateway._serve`` meets the error again, in its own order of checks, and reports it.
            request.caller = None
            router.run(self._serve(request))
        else:
            router.run(self._serve(request, route))

    def _admit(self, request: ServedRequest) -> _Plan:
        """Run the checks of ``Gateway._serve``. For a known kind of request, only those of its caller and key."""
        kind = request.method, request.query, *request.headers.items()
        if (plan := self._plans.get(kind)) is not None:
            request.arguments, request.key = plan[1], plan[1].get("key") or unquote(request.path[len(_KEYS) :])
            self.gateway.policy.check_caller(request, plan[0])
        else:
            route = self.gateway.policy.admit(request)
            is_plain = request.arguments.keys() <= _PLAIN_ARGUMENTS and b"transfer-encoding" not in request.headers
            plan = route, request.arguments, keys.read_policy(request) if is_plain and request.method == "GET" else None
            if len(self._plans) < PLANS_MAX:
                self._plans[kind] = plan
        if request.caller is not None:
            with suppress(StopIteration):
                authorize_locks(request, plan[0]).send(None)
                raise AssertionError("the check waited, although the router has the shard map")
        return plan

    async def _serve(self, request: ServedRequest, route: HttpRoute | None = None) -> None:
        try:
            await self.gateway._serve(request, route)
        except Exception:
            _fail(request)
        request.connection.finish(request)

    def start_websocket(self, websocket: UpgradedConnection) -> None:
        self._start_task(websocket.run(self.gateway))

    def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        task.add_done_callback(self.tasks.discard)
        self.tasks.add(task)


def _fail(request: ServedRequest) -> None:
    """Log the current exception, which is a bug, and make the connection close after this request."""
    log_exception()
    if not request.response_started:
        request.respond_at_once(_INTERNAL_ERROR)
    request.keeps_alive = False


class _PlainGet:
    """The steps of ``Gateway._serve`` and ``keys.get_key`` for an admitted request, as callbacks."""

    __slots__ = ("_began", "_gateway", "_read", "_request", "_router")

    def __init__(self, gateway: Gateway, router: CallbackRouter, request: ServedRequest, policy: ReadPolicy) -> None:
        self._gateway, self._router, self._request = gateway, router, request
        self._began = time.monotonic()
        gateway.usage.enter(is_stream=False)
        try:
            self._read = router.start_read(request.key, policy, request.timeout_seconds, self._respond)
        except Exception:
            gateway.usage.requests -= 1  # ``Gateway._serve`` counts the request instead.
            raise

    def _respond(self) -> None:
        request = self._request
        try:
            try:
                response = keys.response_to_reading(request, self._router.finish_read(self._read, request.key))
                request.hold(len(response.body))
            except (ShardraftError, Problem) as error:
                response = self._gateway._refusal_of(request, error)
            if len(response.body) > PIECE_BYTES:
                self._router.run(self._respond_in_pieces(response))
                return
            request.respond_at_once(response)
        except Exception:
            _fail(request)
        self._finish()

    async def _respond_in_pieces(self, response: HttpResponse) -> None:
        try:
            await self._request.respond(response)
        except Exception:
            _fail(self._request)
        self._request.hold(0)
        self._finish()

    def _finish(self) -> None:
        self._gateway.usage.leave(time.monotonic() - self._began, is_stream=False)
        self._request.connection.finish(self._request)
