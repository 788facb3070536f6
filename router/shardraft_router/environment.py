"""Tracks the routers that take their endpoints from the environment, so that the pytest fixture can redirect them.

A router reads the environment once. Only ``switch_routers`` moves it to another cluster.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from typing import Final, Protocol

import attrs

from shardraft.errors import InvalidArgument
from shardraft.tls.credentials import Credentials
from shardraft.tunnel.headers import GivenHeaders, find_headers
from shardraft_router import endpoints as lookup
from shardraft_router.arguments import path_of
from shardraft_router.core.arguments import Duration, iterator_of, plain
from shardraft_router.endpoints import Certificates, find_credentials, find_endpoints
from shardraft_router.runtime.driver import Settings


class Resettable(Protocol):
    """A router that can be reconnected with different settings."""

    @property
    def settings(self) -> Settings: ...

    def reset(self, settings: Settings) -> None:
        """Close all connections, and use ``settings`` from the next call on."""


_ROUTERS: Final[weakref.WeakKeyDictionary[Resettable, Certificates]] = weakref.WeakKeyDictionary()
"""The routers that were opened without endpoints, with their ``certificates`` argument."""
_BLOCKED: Final[dict[str, frozenset[str]]] = {}
"""The endpoints that tracked routers must not connect to at present, keyed by the error message to raise."""


def initial_settings(
    endpoints: str | Sequence[str] | None,
    timeout_seconds: Duration,
    in_flight_max: int,
    certificates: Certificates,
    tunnel_headers: GivenHeaders,
    client_name: str | None,
) -> Settings:
    """Check the arguments of ``open_router``, and take the omitted ones from the environment."""
    if endpoints is not None:
        given = [endpoints] if isinstance(endpoints, str) else iterator_of(endpoints, "endpoints")
        endpoints = [plain(each) for each in given]
    if certificates is not None and certificates is not False and not isinstance(certificates, Credentials):
        certificates = path_of(certificates, "certificates")
    if tunnel_headers is not None and not isinstance(tunnel_headers, Mapping):
        tunnel_headers = path_of(tunnel_headers, "tunnel_headers, unless it is a mapping,")
    credentials = find_credentials(certificates)
    found = _initial_endpoints(endpoints, credentials)
    headers = find_headers(tunnel_headers)
    return Settings(
        found, timeout_seconds, in_flight_max, credentials=credentials, headers=headers, client_name=client_name
    )


def _initial_endpoints(given: str | Sequence[str] | None, credentials: Credentials | None) -> tuple[str, ...]:
    """As ``find_endpoints``, but empty if there is no cluster and a test fixture may still provide one."""
    try:
        return find_endpoints(given, credentials or False)
    except InvalidArgument:
        if given is None and (lookup.is_collecting_tests or _BLOCKED):
            return ()
        raise


def with_endpoints(settings: Settings) -> Settings:
    """Return ``settings`` with the endpoints filled in from the environment, if it has none.

    Raises ``InvalidArgument`` if no cluster is found, or if its endpoints are blocked.
    """
    if reason := blocked_reason(settings):
        raise InvalidArgument(reason)
    if settings.endpoints:
        return settings
    return attrs.evolve(settings, endpoints=find_endpoints(None, settings.credentials or False))


def track(router: Resettable, certificates: Certificates) -> None:
    """Let ``switch_routers`` reset a router that was opened without endpoints."""
    _ROUTERS[router] = certificates


def switch_routers(saved: Mapping[Resettable, Settings]) -> dict[Resettable, Settings]:
    """Reset every tracked router to its ``saved`` settings, or else from the environment; returns the old settings."""
    previous = {}
    for router, certificates in list(_ROUTERS.items()):
        settings = previous[router] = router.settings
        credentials = find_credentials() if certificates is None else settings.credentials
        endpoints = _environment_endpoints(credentials or False)
        router.reset(saved.get(router) or attrs.evolve(settings, endpoints=endpoints, credentials=credentials))
    return previous


def _environment_endpoints(certificates: Certificates = None) -> tuple[str, ...]:
    try:
        return find_endpoints(None, certificates)
    except InvalidArgument:  # A router's next call reports this.
        return ()


def endpoints_in_use() -> frozenset[str]:
    """Return the endpoints that the environment names, and those in the current settings of each tracked router."""
    return frozenset(_environment_endpoints()).union(*(router.settings.endpoints for router in list(_ROUTERS)))


def block(endpoints: frozenset[str], reason: str) -> None:
    """Until ``unblock``, calls of tracked routers that use ``endpoints`` raise ``InvalidArgument(reason)``."""
    if reason in _BLOCKED:
        return
    _BLOCKED[reason] = endpoints
    for router in list(_ROUTERS):
        if endpoints.intersection(router.settings.endpoints):
            # Disconnect the router. To keep calls fast, routers check for blocked endpoints only when they connect.
            router.reset(router.settings)


def unblock(reason: str) -> None:
    _BLOCKED.pop(reason, None)


def blocked_reason(settings: Settings) -> str | None:
    """Return the reason why the router with these settings must not connect now, or None if it may."""
    if _BLOCKED and any(router.settings is settings for router in list(_ROUTERS)):
        endpoints = settings.endpoints or _environment_endpoints(settings.credentials or False)
        for reason, blocked in list(_BLOCKED.items()):
            if not endpoints or blocked.intersection(endpoints):
                return reason
    return None
