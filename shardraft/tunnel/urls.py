"""Tunnel URLs: ``URL/raft/HOST:PORT`` reaches that member of a cluster, and ``URL/raft`` reaches any."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final
from urllib.parse import quote
from zlib import crc32

import attrs

from shardraft.errors import InvalidArgument
from shardraft.types import Endpoint, is_loopback, shown_address

if TYPE_CHECKING:
    from shardraft.tls.credentials import Credentials
    from shardraft.tunnel.headers import TunnelHeaders
    from shardraft.tunnel.websocket import ClientWebSocket

HOST_PLACEHOLDER: Final = "{host}"
TUNNEL_PATH: Final = re.compile(rb"/raft(?:/([^/ ]*))?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_LONG_SEGMENT: Final = r"[^/]{12,}"


@attrs.frozen(slots=True)
class TunnelUrl:
    """The base URL of a gateway or proxy. ``{host}`` in ``authority`` stands for the host name of each member."""

    scheme: str
    authority: str
    path: str = attrs.field(repr=False)
    headers: TunnelHeaders | None = attrs.field(default=None, eq=False)
    trusted_names: frozenset[str] = attrs.field(default=frozenset(), eq=False)
    """The only host names that get ``headers`` in place of ``{host}``. A member can advertise any other name."""

    @classmethod
    def parse(cls, text: str) -> TunnelUrl:
        """Parse a tunnel URL. Raises ``InvalidArgument``, whose message never includes a password or a query."""
        found = re.fullmatch(r"([A-Za-z][\w+.-]*)://([^/]*)(.*)", text.strip(), re.DOTALL)
        if found is None:
            raise InvalidArgument("a tunnel URL must start with http:// or https://")
        url = cls(found[1].lower(), found[2], quote(found[3].rstrip("/"), safe="/%", errors="surrogateescape"))
        if url.scheme not in _DEFAULT_PORTS:
            raise InvalidArgument(
                f"unsupported URL scheme {url.scheme}://: an endpoint is HOST:PORT, shardraft://HOST:PORT, or the "
                "http:// or https:// URL of a gateway started with --http-tunnel"
            )
        if re.search(r"[@?#]|[;&].*=", text):
            raise InvalidArgument(
                "a tunnel URL cannot contain a user name, password, query or fragment: to authenticate, set "
                "SHARDRAFT_TUNNEL_HEADERS"
            )
        try:
            url.proxy_for(Endpoint("localhost", 1))
        except OSError:
            raise InvalidArgument(f"the URL {shown_address(text)} has an invalid host name or port") from None
        return url

    @property
    def text(self) -> str:
        """The whole URL, which must not appear in an error or a log record."""
        return f"{self.scheme}://{self.authority}{self.path}"

    def __str__(self) -> str:
        # A proxy may use a long path as a password. The digest only tells a router's URLs apart.
        path = re.sub(_LONG_SEGMENT, lambda found: f"...{crc32(found[0].encode()) & 0xFFFF:04x}", self.path)
        return f"{self.scheme}://{self.authority}{path}"

    def with_headers(self, headers: TunnelHeaders | None, configured: Iterable[Endpoint]) -> TunnelUrl:
        """Return this URL with ``headers`` for its proxy. ``configured`` are the members that the user has named."""
        names = frozenset(each.host.lower() for each in configured)
        return TunnelUrl(self.scheme, self.authority, self.path, headers, names)

    def _why_withheld(self, member: Endpoint | None, proxy: Endpoint) -> str:
        """Return the reason not to send ``headers`` to ``proxy``, or "" if they may be sent."""
        if self.scheme != "https" and not is_loopback(proxy.host):
            return "they are sent only over HTTPS or loopback"
        if HOST_PLACEHOLDER in self.authority and (member is None or member.host.lower() not in self.trusted_names):
            return "with {host} in the URL they go only to members that are named in the endpoints or options"
        return ""

    def proxy_for(self, member: Endpoint | None) -> Endpoint:
        """Return the proxy address to connect to for ``member``. Raises ``OSError`` if the result is not a valid
        address.
        """
        authority = self.authority
        if member is not None:
            authority = authority.replace(HOST_PLACEHOLDER, str(member).rpartition(":")[0])
        has_port = ":" in authority.rpartition("]")[2]
        try:
            return Endpoint.of(authority if has_port else f"{authority}:{_DEFAULT_PORTS[self.scheme]}")
        except ValueError as error:
            raise OSError(str(error)) from None

    def websocket_to(self, member: Endpoint | None, credentials: Credentials | None) -> ClientWebSocket:
        """Start a handshake. HTTPS trusts the system's CAs and those in ``credentials``."""
        from shardraft.tunnel.https import HttpsSession
        from shardraft.tunnel.websocket import ClientWebSocket

        proxy = self.proxy_for(member)
        path = f"{self.path}/raft" if member is None else f"{self.path}/raft/{quote(str(member), safe=':')}"
        withheld = "" if self.headers is None else self._why_withheld(member, proxy)
        try:
            headers = [] if self.headers is None or withheld else self.headers.read()
        except InvalidArgument as error:
            raise OSError(str(error)) from None
        try:
            https = HttpsSession(proxy, credentials) if self.scheme == "https" else None
            return ClientWebSocket(proxy, path, https, headers, withheld)
        except ValueError as error:  # A name that IDNA cannot encode.
            raise OSError(f"{proxy} cannot be used in a URL: {error}") from None
