"""How a router reaches an endpoint: directly, through a tunnel or over a Unix socket, with or without TLS."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias

import attrs

from shardraft.errors import ErrorCode, ProtocolError
from shardraft.platform.names import NameLookup, hosts_in, look_up, with_lookup_failure
from shardraft.tls.credentials import Credentials
from shardraft.tls.session import TlsSession
from shardraft.tunnel.headers import TunnelHeaders
from shardraft.tunnel.urls import HOST_PLACEHOLDER, TunnelUrl
from shardraft.types import Endpoint, HostId, is_loopback, is_url
from shardraft_router.endpoints import shown_endpoints
from shardraft_router.runtime.dispatcher import now_us

if TYPE_CHECKING:
    import socket

    from shardraft.shards.shard_map import ShardMap
    from shardraft.tunnel.websocket import WebSocket

BALANCED_SEEDS_MAX: Final = 2
"""A router with more seeds opens no spare connections. Its other seeds already lead past a hung host."""
SPARES_MAX: Final = 3
"""The most spare connections to an endpoint until it is connected. A steady flow of them would keep a storm going."""


class TunnelSession:
    """A WebSocket with optional mutual TLS inside. It is used like a ``TlsSession``."""

    def __init__(self, websocket: WebSocket, tls: TlsSession | None) -> None:
        self.websocket = websocket
        self.tls = tls

    def seal(self, data: bytes) -> bytes:
        return self.websocket.seal(data if self.tls is None else self.tls.seal(data))

    def open(self, data: bytes) -> bytes:
        data = self.websocket.open(data)
        # If data preceded the WebSocket's close frame, return that data instead of raising. The closure is still
        # detected, because the server then closes the TCP connection.
        if not data and self.websocket.close_reason:
            raise ProtocolError(ErrorCode.UNAVAILABLE, self.websocket.close_reason)
        return self.tls.open(data) if data and self.tls is not None else data

    def output(self) -> bytes:
        return self.seal(b"")

    def why_outdated(self) -> str:
        return self.websocket.why_outdated() or ("" if self.tls is None else self.tls.why_outdated())


Session: TypeAlias = TlsSession | TunnelSession


class LocalHost(Protocol):
    """The host of a local store (``shardraft.open_local``), which is the router's only endpoint."""

    def connect(self) -> socket.socket | None:
        """Return a non-blocking Unix socket that is connected to the host, or None if the host has only its TLS port.

        This never waits. Raises ``OSError`` if the host is unreachable.
        """

    def credentials(self) -> Credentials:
        """Return the credentials for the TLS port. Raises ``OSError``."""

    def restart_if_stopped(self) -> None:
        """Start the host again if no process supervises it. This may block briefly."""

    def count_descriptor_losses(self) -> int:
        """Return how often the program has closed all of its descriptors, as a daemon does when it starts."""


@attrs.define
class SpareBudget:
    """The number of spare connections that may still be opened to one endpoint; see ``HelloWait``."""

    left: int = 0


@attrs.frozen(slots=True)
class Destination:
    """The target of one attempt to connect."""

    address: Endpoint
    """The address of the TCP connection: the member's own, or that of the proxy if ``url`` is set."""
    member: Endpoint | None
    """The host to reach; None for any host behind ``url``."""
    url: TunnelUrl | None
    credentials: Credentials | None
    connected: socket.socket | None = None
    """A socket that is already connected to the host. The caller uses it instead of ``address``, and must close it."""
    spares: SpareBudget = attrs.field(factory=SpareBudget)
    """Empty unless ``address`` may be a TCP load balancer, so that a second connection may reach another host."""

    def begin_session(self) -> Session | None:
        """Create the TLS or tunnel session; None for a direct connection without TLS. Raises ``OSError``."""
        tls = None if self.credentials is None else TlsSession(self.credentials)
        return tls if self.url is None else TunnelSession(self.url.websocket_to(self.member, self.credentials), tls)


def address_of(endpoint: str) -> Endpoint:
    """Return the host and port in ``endpoint``, which may be a URL."""
    return TunnelUrl.parse(endpoint).proxy_for(None) if is_url(endpoint) else Endpoint.of(endpoint)


def addresses_behind(endpoints: Sequence[str], deadline_us: int) -> list[str]:
    """Return an endpoint for each address of the names in ``endpoints`` that have several. This blocks."""
    addresses = []
    for endpoint in [Endpoint.of(each) for each in endpoints if not is_url(each)]:
        with suppress(OSError):  # The connection to the name itself reports a failed lookup.
            found = look_up(endpoint.host)
            hosts = hosts_in(found.wait((deadline_us - now_us()) / 1e6) if isinstance(found, NameLookup) else found)
            if len(hosts) > 1:
                addresses += [str(Endpoint(host, endpoint.port)) for host in hosts]
    return addresses


class Destinations:
    """Chooses the ``Destination`` for each endpoint.

    If the router's endpoints include a URL, all connections go through that tunnel, except those to plain addresses
    that are also among the endpoints. A URL such as ``http://HOST:7400`` that names a host's own port is no tunnel:
    it reaches only that host, so the others are reached directly.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        credentials: Credentials | None,
        local: LocalHost | None = None,
        headers: TunnelHeaders | None = None,
        shard_map: Callable[[], ShardMap | None] = lambda: None,
    ) -> None:
        self._shard_map = shard_map
        self._discovered: dict[TunnelUrl, HostId] = {}
        """The host or learner that last answered a discovery connection to each URL."""
        self._host_urls: set[TunnelUrl] = set()
        """The URLs that name a host's own port. They remain here after the host has left the cluster."""
        self._seed_hosts: dict[str, HostId] = {}
        """The host or learner that last answered at each seed that is not a URL, unless the seed has failed since."""
        self._spares: dict[str, SpareBudget] = {}
        self.local = local
        self.seeds = tuple(shown_endpoints(each) for each in endpoints if HOST_PLACEHOLDER not in each)
        self._credentials = credentials
        named = [] if headers is None else list(map(address_of, self.seeds))
        urls = [TunnelUrl.parse(each).with_headers(headers, named) for each in endpoints if is_url(each)]
        self._urls = {str(url): url for url in urls}
        self._current = next(iter(self._urls.values()), None)
        self._template = next((url for text, url in self._urls.items() if HOST_PLACEHOLDER in text), None)

    def of(self, endpoint: str) -> Destination:
        """Return the destination for ``endpoint``.

        Raises ``OSError`` for an invalid address, so that it does not affect the connections to other hosts.
        """
        if (url := self._urls.get(endpoint)) is not None:
            return Destination(url.proxy_for(None), None, url, self._credentials)
        try:
            member = Endpoint.of(endpoint)
        except ValueError:
            raise OSError("the address is not usable") from None
        if self.local is not None:
            connected = self.local.connect() if endpoint in self.seeds else None
            return Destination(member, member, None, None if connected else self.local.credentials(), connected)
        url = self._url_for(endpoint)
        if url is not None:
            return Destination(url.proxy_for(member), member, url, self._credentials)
        if (published := self._published_address(endpoint)) is not None:
            return Destination(published, member, None, self._credentials)
        if endpoint not in self.seeds or self._hosts_at(endpoint) or len(self.seeds) > BALANCED_SEEDS_MAX:
            return Destination(member, member, None, self._credentials)
        spares = self._spares.setdefault(endpoint, SpareBudget(SPARES_MAX))
        return Destination(member, member, None, self._credentials, spares=spares)

    def _published_address(self, endpoint: str) -> Endpoint | None:
        """Return the seed that replaces ``endpoint``, if it may be a published port of a cluster's only host.

        Outside the host's container, the advertised address leads nowhere, or to another store. One of the two
        addresses must be a loopback address, because any other seed may be a load balancer that also has learners.
        """
        shard_map = self._shard_map()
        if shard_map is None or len(shard_map.hosts) != 1 or endpoint in self.seeds:
            return None
        seeds = [Endpoint.of(seed) for seed, host in self._seed_hosts.items() if host in self._hosts_at(endpoint)]
        return next((seed for seed in seeds if is_loopback(address_of(endpoint).host) or is_loopback(seed.host)), None)

    def _url_for(self, endpoint: str) -> TunnelUrl | None:
        url = None if endpoint in self.seeds else self._template or self._current
        if url is None or url.scheme != "http" or url.path or url.authority == endpoint:
            return url
        if self._discovered.get(url) in self._hosts_at(url.authority):
            self._host_urls.add(url)
        return None if url in self._host_urls else url

    def _hosts_at(self, endpoint: str) -> list[HostId]:
        shard_map = self._shard_map()
        return [] if shard_map is None else [each.host for each in shard_map.hosts if each.endpoint == endpoint]

    def check_host(self, endpoint: str, host: HostId) -> None:
        """Raise ``ProtocolError`` if a URL leads to the same ``host`` whichever member is requested.

        That is a member's own port under an address that the shard map lacks, or a proxy that ignores the path.
        It is also raised if a seed that was taken for a published port turns out to be a load balancer.
        """
        if endpoint in self._urls:
            self._discovered[self._urls[endpoint]] = host
        elif endpoint in self.seeds:
            self._seed_hosts[endpoint] = host
        elif self._published_address(endpoint) is not None and host not in self._hosts_at(endpoint):
            self._seed_hosts.clear()  # So the next attempt dials the advertised address.
            raise ProtocolError(ErrorCode.UNAVAILABLE, f"a load balancer has connected this router to process {host}")
        elif (url := self._url_for(endpoint)) is not None and self._discovered.get(url) == host:
            expected = self._hosts_at(endpoint)
            if expected and host not in expected:
                raise ProtocolError(
                    ErrorCode.UNAVAILABLE,
                    f"{url} leads to host {host} instead of host {expected[0]}: write a host's own address without "
                    f"{url.scheme}://, or use the URL of a gateway with --http-tunnel",
                )

    def describe(self, endpoint: str, reason: str) -> str:
        """Add a failed lookup and the tunnel's URL to ``reason``, so that neither looks like a failure of the host."""
        url = self._url_for(endpoint)
        with suppress(OSError, ValueError):  # An invalid address has no name.
            dialed = address_of(endpoint) if endpoint in self._urls else Endpoint.of(endpoint)
            reason = with_lookup_failure((dialed if url is None else url.proxy_for(dialed)).host, reason)
        return reason if url is None or url.authority in reason else f"{reason} (via {url})"

    def failed(self, endpoint: str) -> None:
        """Record a failed connection. A failed seed replaces no advertised address, because that may still work."""
        self._seed_hosts.pop(endpoint, None)

    def connected(self, endpoint: str) -> None:
        """Record a successful connection. If ``endpoint`` is a URL, later connections go through that URL.

        The core tries all URLs again when it has lost the connections to all hosts.
        """
        self._current = self._urls.get(endpoint, self._current)
        self._spares.pop(endpoint, None)
