"""The route table. Dispatch, admission and the OpenAPI document are all derived from it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum
from functools import cached_property
from typing import Final

import attrs

from shardraft.errors import InvalidArgument
from shardraft.gateway import batches, keys, locks, monitoring, unsupported, watches
from shardraft.gateway import parameters as p
from shardraft.gateway.exchange import HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.openapi import document_of
from shardraft.gateway.ui import handlers as ui

PUBLIC_PATHS: Final = ("/healthz", "/readyz")
"""The routes that need neither a certificate nor an access token."""


class Access(Enum):
    """The permission that a route requires."""

    PROBE = "probe"
    """For health probes and metrics, which expose no keys or values, and bypass the Host check and the load limits.

    With TLS or access tokens, ``/metrics`` still requires the right to read.
    """
    READ = "read"
    WRITE = "write"
    ADMINISTER = "administer"


class Touches(Enum):
    """The keys that a route accesses. ``HttpRequest.key`` is set accordingly before the handler runs."""

    NOTHING = "nothing"
    KEY = "key"
    PREFIX = "prefix"
    LOCK = "lock"
    LOCK_PREFIX = "lock prefix"
    """The locks whose names begin with the parameter ``prefix``."""
    BODY = "body"
    """The body names the keys, so the handler must pass them to ``HttpRequest.authorize``."""


@attrs.frozen(slots=False)
class HttpRoute:
    """One method and path, with its handler and its documentation."""

    method: str
    path: str
    access: Access
    touches: Touches
    handle: Callable[[HttpRequest], Awaitable[HttpResponse | None]]
    """The handler. It returns None if it has sent the response itself."""
    summary: str
    response: str
    """The name of the successful response in ``openapi.RESPONSES``."""
    parameters: tuple[p.Parameter, ...] = ()
    takes_value: bool = False
    is_stream: bool = False
    """Whether the request may be long-lived.

    Such a request counts against ``streams_max``, and is cancelled when the caller disconnects or the gateway stops.
    Any other request runs to completion, so a disconnect does not cancel a write.
    """
    is_essential: bool = False
    """Whether the request is still accepted when other requests have reached ``requests_max``."""
    needs_space: bool = False
    """Whether a cluster that is low on space refuses every such request."""

    @cached_property
    def _in_query(self) -> dict[str, p.Parameter]:
        return {each.name: each for each in self.parameters if not each.is_header}

    @cached_property
    def _in_headers(self) -> dict[bytes, p.Parameter]:
        return {each.name.lower().encode(): each for each in self.parameters if each.is_header}

    def bind(self, request: HttpRequest, tail: bytes) -> None:
        """Fill in the request's arguments and key. Raises ``InvalidArgument``."""
        if self.access is Access.PROBE:
            # Ignore unknown parameters, which load balancers and scrapers may add.
            pairs = request.query.split(b"&")
            known = [pair for pair in pairs if pair.partition(b"=")[0].decode("latin-1") in self._in_query]
            request.arguments = p.read_query(b"&".join(known), self._in_query)
            return
        arguments = request.arguments = p.read_query(request.query, self._in_query)
        unsupported.check_headers(request, self._in_headers)
        for name, parameter in self._in_headers.items():
            if name in request.headers:
                arguments[parameter.name] = parameter.read(request.headers[name])
        if not self.takes_value and request.headers.get(b"content-length", b"0") != b"0":
            raise unsupported.unexpected_body()
        for parameter in self.parameters:
            if parameter.is_required and parameter.name not in arguments:
                raise InvalidArgument(f"{parameter.name} is missing: {parameter.syntax.expected}")
        if self.touches in (Touches.PREFIX, Touches.LOCK_PREFIX):
            request.key = arguments.get("prefix", b"")
        elif self.touches in (Touches.KEY, Touches.LOCK):
            request.key = arguments.get("key") or p.unquote(tail)
            if not request.key:
                raise InvalidArgument(f"the path names no {self.touches.value}: {self.path}")


async def openapi(request: HttpRequest) -> HttpResponse:
    return json_response(document_of(ROUTES, request.root, PUBLIC_PATHS))


async def index(request: HttpRequest) -> HttpResponse:
    return json_response({f"{route.method} {request.root}{route.path}": route.summary for route in ROUTES})


_FRESHNESS: Final = (p.POLICY, p.MAX_AGE, p.AT_LEAST, p.TIMEOUT)
_CONDITIONS: Final = (p.IF_REVISION, p.IF_ABSENT, p.IF_MATCH, p.IF_NONE_MATCH, p.LOCK, p.FENCING, p.TIMEOUT)
_WATCHING: Final = (p.FOLLOW, p.LISTING_POLICY, p.TOKEN, p.LAST_EVENT, p.HEARTBEAT, p.TIMEOUT)

# fmt: off
ROUTES: Final = (
    HttpRoute("GET", "/v1/kv/{key}", Access.READ, Touches.KEY, keys.get_key,
              "Read a key", "Value", (p.KEY, *_FRESHNESS, p.IF_MATCH, p.IF_CHANGED, p.RANGE, p.IF_RANGE)),
    HttpRoute("PUT", "/v1/kv/{key}", Access.WRITE, Touches.KEY, keys.put_key,
              "Store the body under a key", "Written", (p.KEY, p.TTL, *_CONDITIONS), takes_value=True,
              needs_space=True),
    HttpRoute("DELETE", "/v1/kv/{key}", Access.WRITE, Touches.KEY, keys.delete_key,
              "Delete a key", "Deleted", (p.KEY, *_CONDITIONS)),
    HttpRoute("GET", "/v1/kv", Access.READ, Touches.PREFIX, keys.list_keys,
              "List keys in order, a page at a time", "Page",
              (p.PREFIX, p.START, p.END, p.LIMIT, p.CURSOR, p.REVERSE, p.KEYS_ONLY, p.WHOLE, *_FRESHNESS)),
    HttpRoute("GET", "/v1/children", Access.READ, Touches.PREFIX, keys.list_children,
              "List one level of keys, like a directory", "Children",
              (p.PREFIX, p.SEPARATOR, p.CHILDREN_LIMIT, p.CURSOR, p.WHOLE, *_FRESHNESS), is_stream=True),
    HttpRoute("GET", "/v1/count", Access.READ, Touches.PREFIX, keys.count_keys,
              "Count keys", "Count", (p.PREFIX, p.START, p.END, p.WHOLE, *_FRESHNESS), is_stream=True),
    HttpRoute("POST", "/v1/keep/{key}", Access.WRITE, Touches.KEY, keys.keep_key,
              "Give a key a new time to live", "Kept", (p.KEY, p.NEW_TTL, p.IF_REVISION, p.IF_MATCH, p.TIMEOUT),
              is_essential=True),
    HttpRoute("POST", "/v1/add/{key}", Access.WRITE, Touches.KEY, keys.add_to_counter,
              "Add to the number under a key", "Total", (p.KEY, p.BY, p.TTL, p.TIMEOUT), needs_space=True),
    HttpRoute("POST", "/v1/batch", Access.WRITE, Touches.BODY, batches.write_batch,
              "Apply conditional writes atomically", "Revisions", (p.LOCK, p.FENCING, p.TIMEOUT), takes_value=True),
    HttpRoute("GET", "/v1/watch/{key}", Access.READ, Touches.KEY, watches.watch_key,
              "Watch a key", "Events", (p.KEY, *_WATCHING), is_stream=True),
    HttpRoute("GET", "/v1/watch", Access.READ, Touches.PREFIX, watches.watch_prefix,
              "Watch a prefix", "Events", (p.PREFIX, p.WHOLE_GROUPS, *_WATCHING), is_stream=True),
    HttpRoute("POST", "/v1/locks/{name}", Access.WRITE, Touches.LOCK, locks.acquire_lock,
              "Take a lock", "Lease", (p.LOCK_TTL, p.WAIT, p.HOLDER, p.ACQUISITION_ID, p.TIMEOUT), is_stream=True),
    HttpRoute("PUT", "/v1/locks/{name}", Access.WRITE, Touches.LOCK, locks.renew_lock,
              "Renew a lock", "Lease", (p.OWN_FENCING, p.NEW_TTL, p.TIMEOUT), is_essential=True),
    HttpRoute("DELETE", "/v1/locks/{name}", Access.WRITE, Touches.LOCK, locks.release_lock,
              "Release a lock", "Deleted", (p.OWN_FENCING, p.TIMEOUT), is_essential=True),
    HttpRoute("GET", "/v1/locks/{name}", Access.READ, Touches.LOCK, locks.get_lock,
              "Who holds a lock", "Holder", (p.TIMEOUT,), is_essential=True),
    HttpRoute("GET", "/v1/tree", Access.READ, Touches.NOTHING, monitoring.tree,
              "The read tree: who feeds whom, and how far behind each is", "Tree", (p.TIMEOUT,)),
    HttpRoute("GET", "/v1/status", Access.READ, Touches.NOTHING, monitoring.status,
              "The status of every host and learner", "Status", (p.TIMEOUT,)),
    HttpRoute("GET", "/v1/health", Access.READ, Touches.NOTHING, monitoring.cluster_health,
              "The cluster's health, with reasons and remedies", "Health", (p.CAN_STOP, p.TIMEOUT), is_essential=True),
    HttpRoute("GET", "/healthz", Access.PROBE, Touches.NOTHING, monitoring.health,
              "Liveness of the gateway", "Text"),
    HttpRoute("GET", "/readyz", Access.PROBE, Touches.NOTHING, monitoring.readiness,
              "Whether this host or learner can serve", "Text", (p.STRICT,)),
    HttpRoute("GET", "/metrics", Access.PROBE, Touches.NOTHING, monitoring.metrics,
              "Metrics in Prometheus' format", "Text"),
    HttpRoute("GET", "/openapi.json", Access.READ, Touches.NOTHING, openapi,
              "The OpenAPI document", "Document"),
    HttpRoute("GET", "/", Access.READ, Touches.NOTHING, index,
              "The list of routes", "Document"),
)
# The status page is not an API, so the OpenAPI document omits it.
UI_ROUTES: Final = (
    HttpRoute("GET", "/ui", Access.READ, Touches.NOTHING, ui.redirect, "Redirect to the status page", "Text"),
    HttpRoute("GET", "/ui/", Access.READ, Touches.NOTHING, ui.page, "The status page", "Text"),
    HttpRoute("GET", "/ui/static/{file}", Access.READ, Touches.NOTHING, ui.static_file, "Its files", "Text"),
    HttpRoute("GET", "/ui/api/cluster", Access.READ, Touches.NOTHING, ui.cluster, "Its overview", "Document"),
    HttpRoute("GET", "/ui/api/locks", Access.READ, Touches.LOCK_PREFIX, ui.locks, "Its locks", "Document", (p.PREFIX,),
              is_stream=True),
)
# fmt: on

_BY_STEM: Final = {
    route.path.partition("{")[0].encode(): {each.method: each for each in table if each.path == route.path}
    for table in (ROUTES, UI_ROUTES)
    for route in table
}


def find_route(method: str, path: bytes, query: bytes) -> tuple[HttpRoute, bytes]:
    """Return the route, and the suffix of ``path`` that names the key. Raises a 404 or 405 ``Problem``."""
    parts = path.split(b"/", 3)
    tail = parts[3] if len(parts) == 4 else b""
    stem = path.removesuffix(tail)
    # If the query names the key or prefix, a trailing slash in the path is optional.
    if not tail and b"&key=" in b"&" + query:
        stem = stem.removesuffix(b"/") + b"/"
    elif not tail and b"&prefix=" in b"&" + query:
        stem = stem.removesuffix(b"/")
    methods = _BY_STEM.get(stem) or _BY_STEM.get(path)
    if methods is None:
        raise Problem(404, "no_route", f"nothing is at {p.shown(path)}; keys are under /v1/kv/, and / lists all routes")
    route = methods.get("GET" if method == "HEAD" else method)
    if route is None:
        allowed = ", ".join([*methods, "HEAD"] if "GET" in methods else methods)
        raise Problem(405, "method_not_allowed", f"this path takes {allowed}", [(b"allow", allowed.encode())])
    return route, tail
