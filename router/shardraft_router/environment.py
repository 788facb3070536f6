"""Routers that take their cluster from the environment, and how the pytest fixture points them at its own.

A router reads the environment once. Only ``switch_routers`` moves it to another cluster.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

import attrs

from shardraft.errors import InvalidArgument
from shardraft_router import endpoints as lookup
from shardraft_router.driver import Settings
from shardraft_router.endpoints import Certificates, find_credentials, find_endpoints


class Resettable(Protocol):
    """A router that can start over."""

    @property
    def settings(self) -> Settings: ...

    def reset(self, settings: Settings) -> None:
        """Close all connections, and use ``settings`` from the next call on."""


_ROUTERS: Final[weakref.WeakKeyDictionary[Resettable, Certificates]] = weakref.WeakKeyDictionary()
"""The routers that were opened without endpoints, with their ``certificates`` argument."""


def initial_endpoints(given: str | Sequence[str] | None) -> tuple[str, ...]:
    """As ``find_endpoints``, but empty if there is no cluster and a test fixture may still provide one."""
    try:
        return find_endpoints(given)
    except InvalidArgument:
        if given is None and lookup.is_collecting_tests:
            return ()
        raise


def with_endpoints(settings: Settings) -> Settings:
    """Settings to connect with. Raises ``InvalidArgument`` if the router still has no cluster."""
    return settings if settings.endpoints else attrs.evolve(settings, endpoints=find_endpoints(None))


def track(router: Resettable, certificates: Certificates) -> None:
    """Let ``switch_routers`` reset a router that was opened without endpoints."""
    _ROUTERS[router] = certificates


def switch_routers(saved: Mapping[Resettable, Settings]) -> dict[Resettable, Settings]:
    """Reset every tracked router to its ``saved`` settings, or else from the environment; returns the old settings."""
    endpoints: tuple[str, ...] = ()
    with suppress(InvalidArgument):  # The router's next call reports this.
        endpoints = find_endpoints(None)
    previous = {}
    for router, certificates in list(_ROUTERS.items()):
        settings = previous[router] = router.settings
        credentials = find_credentials() if certificates is None else settings.credentials
        router.reset(saved.get(router) or attrs.evolve(settings, endpoints=endpoints, credentials=credentials))
    return previous
