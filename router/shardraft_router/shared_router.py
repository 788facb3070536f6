"""``open_router`` for trio and asyncio: a router that connects in whichever event loop uses it."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from shardraft.tunnel.headers import GivenHeaders
from shardraft_router import environment
from shardraft_router.core.arguments import Duration, plain
from shardraft_router.endpoints import Certificates, parse_endpoints, shown_endpoints
from shardraft_router.router import Router
from shardraft_router.runtime.async_driver import AsyncDriver
from shardraft_router.runtime.dispatcher import now_us
from shardraft_router.runtime.driver import DEFAULT_TIMEOUT_SECONDS, Settings, cannot_pickle
from shardraft_router.runtime.event_loops import current_loop
from shardraft_router.runtime.process_exit import unless_finalizing
from shardraft_router.runtime.wrong_client import async_only, refuse_await


def open_router(
    endpoints: str | Sequence[str] | None = None,
    *,
    timeout_seconds: Duration = DEFAULT_TIMEOUT_SECONDS,
    in_flight_max: int = 4096,
    certificates: Certificates = None,
    tunnel_headers: GivenHeaders = None,
    client_name: str | None = None,
) -> SharedRouter:
    """Open a router for trio or asyncio: ``async with open_router("shardraft://h1:7001,h2:7001") as router``.

    It also works without ``async with``, as a module global: ``router = open_router()`` connects at the first call in
    each event loop, and disconnects when that loop ends or the router is garbage-collected.

    ``endpoints``: any hosts or learners of the cluster, "HOST:PORT"; the others are discovered. The default is
    ``SHARDRAFT_ENDPOINT``, else the file ``endpoints`` in the directory ``certificates``, else the cluster of
    ``shardraft dev``, else ``SHARDRAFT_DEFAULT_ENDPOINT``, which the container image sets. Connections are made in the
    background, and a call waits for them within its own timeout.
    ``timeout_seconds`` (above 0, at most 60; 10 if omitted): the default for calls.
    ``in_flight_max``: the number of concurrent calls; further ones wait.
    ``certificates``: the directory with the TLS certificates, by default ``SHARDRAFT_CERTIFICATES``; without one,
    or with False, connections are not encrypted. ``tunnel_headers``: HTTP headers for an authenticating proxy in front
    of a URL endpoint, as a mapping or the path of a file; by default ``SHARDRAFT_TUNNEL_HEADERS`` or
    ``SHARDRAFT_TUNNEL_HEADERS_FILE``.
    ``client_name``: identifies this program in ``shardraft clients`` and as a lock's holder; by default "HOSTNAME:PID".

    An error in the body is never wrapped in an ExceptionGroup. Raises ``InvalidArgument`` for invalid arguments.

    ``endpoints`` may also be a URL such as "shardraft://h1:7400,h2:7400", without a path or query. A ``client_name``
    has up to 128 printable characters. A path may begin with ``~``.

    A global router connects again after ``aclose``. It can be pickled unless it uses certificates, and the copy
    makes its own connections. When an event loop ends, the router ends that loop's connections and sessions.
    Under ``asyncio.run`` and trio, it also deletes the keys of that loop's registrations. If you create asyncio
    loops yourself, close each one, or the router keeps it until the process exits. ``loop.close`` cannot wait for
    replies, so those keys then stay until their TTL ends. With uvloop, close the router first or use
    ``uvloop.run``, or its memory leaks.

    A router that is garbage-collected closes once the objects that it returned are gone too, unless it has an active
    registration or holds a lock. A replica, watch or state machine that is garbage-collected closes, and a replica
    saves its cache file.

    A closing router waits up to 250 ms for writes in progress. Calls that have not finished then raise ``Unavailable``.

    Both clients have type annotations for mypy and pyright. PyInstaller finds shardraft's hook by itself, so a frozen
    client needs no options. truststore and pip-system-certs apply to the HTTPS of a tunnel, but mutual TLS trusts only
    ``ca.crt``.
    """
    refuse_await("open_router", "is not a coroutine: remove `await`, or write `async with open_router(...) as router`")
    settings = environment.initial_settings(
        endpoints, timeout_seconds, in_flight_max, certificates, tunnel_headers, client_name
    )
    drivers = LoopDrivers(settings)
    if endpoints is None:
        environment.track(drivers, certificates)
    return SharedRouter(drivers)


def pin_founding(router: SharedRouter, endpoint: str, founding_id: bytes) -> None:
    """Bind an unused router to the cluster of the host at ``endpoint``, instead of the first cluster that answers."""
    router._drivers.pinned = endpoint, founding_id


def use_gateway_reserve(router: SharedRouter, endpoint: str, *siblings: str) -> None:
    """Make an unused router request the connection that each of these processes reserves for its own gateway."""
    router._drivers.gateway_hosts = (endpoint, *siblings)


def redial_unanswered(router: SharedRouter) -> None:
    """Make an unused router keep dialing silent processes, so that they do not delay each of its frequent views."""
    router._drivers.redials = True


def lacks_space(router: Router) -> bool:
    """Return whether any shard has just refused the router's puts for lack of space."""
    return router._core.lacks_space(now_us())


class LoopDrivers:
    """One driver for each event loop that uses a router."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.preferred: str | None = None
        self.pinned: tuple[str, bytes] | None = None
        self.gateway_hosts: tuple[str, ...] = ()
        self.redials = False
        self.by_loop: dict[object, AsyncDriver] = {}
        self.blocks: dict[object, int] = {}
        """The number of open ``async with`` blocks in each loop."""
        self.bound: weakref.WeakSet[Router] = weakref.WeakSet()
        """The routers that ``async with`` returned."""

    @unless_finalizing
    def __del__(self) -> None:
        for driver in self.by_loop.values():
            driver.close_soon()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the settings. The copy makes its own connections, as after a fork."""
        if self.settings.credentials is not None or self.settings.local is not None:
            raise cannot_pickle("a router with certificates or a local store")
        return LoopDrivers, (self.settings,), {"preferred": self.preferred, "pinned": self.pinned}

    def current(self) -> AsyncDriver:
        loop = current_loop()
        driver = self.by_loop.get(loop)
        if driver is None or driver.dispatcher.closed:
            for other_loop, other in self.by_loop.copy().items():
                if other.is_loop_closed() and self.by_loop.pop(other_loop, None) is not None:
                    other.abandon()
            self.settings = environment.with_endpoints(self.settings)
            driver = self.by_loop[loop] = AsyncDriver(self.settings)
            driver.owner = weakref.ref(self)
            if self.preferred is not None:
                driver.core.prefer(self.preferred)
            if self.pinned is not None:
                driver.core.check_founding(*self.pinned)
            if self.redials:
                driver.core.redial_unanswered()
            driver.gateway_hosts = self.gateway_hosts
            driver.open()
        return driver

    def reset(self, settings: Settings) -> None:
        self.settings, self.preferred = settings, None
        for router in list(self.bound):
            if not router._dispatcher.closed:
                # The program still references this router, and its new driver can only be created inside its event
                # loop. Turn it into a ``SharedRouter``, which looks up the driver on each call. Changing the class
                # keeps that lookup off the hot path of routers that are never reset.
                router.__class__ = SharedRouter
        self.bound.clear()
        while self.by_loop:
            self.by_loop.popitem()[1].close_soon()


class _BoundRouter(Router):
    """The router that ``async with`` returns, which is bound to one event loop's driver."""

    def __init__(self, drivers: LoopDrivers) -> None:
        super().__init__(drivers.current())
        self._drivers = drivers


def _of_current_driver(select: Callable[[AsyncDriver], object]) -> property:
    return property(lambda router: select(router._drivers.current()))


@async_only
class SharedRouter(Router):
    """A ``Router`` for any event loop, thread or forked process. Each loop gets its own connections.

    ``async with`` returns a router for the running loop alone, and closes that loop's connections at the end.
    """

    if not TYPE_CHECKING:  # ``Router`` has these as plain attributes.
        _driver = _of_current_driver(lambda driver: driver)
        _dispatcher = _of_current_driver(lambda driver: driver.dispatcher)
        _core = _of_current_driver(lambda driver: driver.core)
        _knows_limits = _of_current_driver(lambda driver: driver.core.shard_map is not None).setter(lambda *_: None)

    def __init__(self, drivers: LoopDrivers) -> None:
        self._drivers = drivers

    def __repr__(self) -> str:
        return f"<Router for {shown_endpoints(*self._drivers.settings.endpoints) or 'no cluster yet'}>"

    def prefer(self, endpoint: str | None) -> None:
        """As ``Router.prefer``, for all event loops."""
        drivers = self._drivers
        drivers.preferred = None if endpoint is None else shown_endpoints(parse_endpoints([plain(endpoint)])[0])
        for driver in drivers.by_loop.copy().values():
            if driver.can_call():
                driver.core.prefer(drivers.preferred)
            else:
                driver.call_soon(partial(driver.core.prefer, drivers.preferred))

    async def aclose(self) -> None:
        """Close the connections of the running event loop. Calls in flight fail, and a later call connects again."""
        driver = self._drivers.by_loop.get(current_loop())
        if driver is not None:
            del self._drivers.by_loop[current_loop()]
            await driver.close()

    async def __aenter__(self) -> Router:
        drivers, loop = self._drivers, current_loop()
        router: Router = self
        # If the endpoints are blocked, return this unbound router instead of failing. A session-scoped pytest fixture
        # may open a router that only later tests use.
        if not environment.blocked_reason(drivers.settings):
            router = _BoundRouter(drivers)
            drivers.bound.add(router)
        drivers.blocks[loop] = drivers.blocks.get(loop, 0) + 1
        return router

    async def __aexit__(self, kind: object, error: object, trace: object) -> None:
        drivers, loop = self._drivers, current_loop()
        if remaining := drivers.blocks.pop(loop, 1) - 1:
            drivers.blocks[loop] = remaining
            return
        driver = drivers.by_loop.get(loop)
        await self.aclose()
        if error is None and driver is not None and driver.fault is not None:
            raise driver.fault
