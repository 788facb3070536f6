"""The admission check that every request passes before its handler runs (docs/http.md, "Browsers")."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from shardraft.errors import InvalidArgument, PermissionDenied
from shardraft.gateway.exchange import HttpRequest, Problem, Scope
from shardraft.gateway.https import RefusalLog
from shardraft.gateway.parameters import shown
from shardraft.gateway.routes import Access, HttpRoute, Touches
from shardraft.requests.kinds import Right
from shardraft.shards.keyspace import prefix_range
from shardraft.tls.credentials import Credentials
from shardraft.tls.roles import only
from shardraft.tls.session import TlsSession

_HOST: Final = re.compile(rb"(?:\d+\.\d+\.\d+\.\d+|\[[0-9a-f:.]+\]|(?P<name>[\w.-]+))(?::\d*)?")
_FORMS: Final = (b"application/x-www-form-urlencoded", b"multipart/form-data", b"text/plain")
_RIGHTS: Final = {
    Access.PROBE: Right.READ,
    Access.READ: Right.READ,
    Access.WRITE: Right.WRITE,
    Access.ADMINISTER: Right.ADMINISTER,
}
_WITHOUT_CERTIFICATE: Final = ("/healthz", "/readyz")
TLS_SESSION: Final = "shardraft.tls"
"""The ASGI scope key under which the gateway's own server stores a connection's ``TlsSession``."""


class AdmissionPolicy:
    """Rejects requests from other sites' web pages, which can reach even loopback through a visitor's browser.

    A page can reach a server in two ways. DNS rebinding, which points the page's own name at the server's address,
    shows in ``Host``. A direct cross-site request shows in ``Origin``, ``Sec-Fetch-Site`` or the content type of a
    form. An IP address cannot be rebound, so only names need an allow-list.

    With ``credentials``, this class also checks each request against the caller's certificate. Hosts cannot do that,
    because they see only the gateway's certificate.
    """

    def __init__(self, allowed_hosts: Iterable[str], credentials: Credentials | None, takes_plain: bool) -> None:
        self.credentials = credentials
        self.refusals = RefusalLog()
        self._takes_plain = takes_plain
        self._names = {b"localhost"}
        if credentials is not None:
            own = credentials.certificate
            if own.principal.host:
                raise InvalidArgument(f"a gateway needs a client's certificate, not {own.principal}")
            self._names.update(name.lower().encode() for name in own.names)
        for given in [allowed_hosts] if isinstance(allowed_hosts, str) else allowed_hosts:
            self._names.add(re.sub(r"\.?(:\d+)?$", "", given.lower()).encode("idna"))

    def check(self, request: HttpRequest, route: HttpRoute) -> None:
        self._authorize(request, route, ())
        if route.touches is Touches.BODY:
            request.authorize = partial(self._authorize, request, route)
        if route.access is Access.PROBE:
            return
        headers = request.headers
        host = headers.get(b"host", b"").lower()
        self._check_host(host)
        if route.path in ("/ui", "/ui/") and headers.get(b"sec-fetch-dest") == b"document":
            return  # Following a link to the status page is safe: the linking site cannot read the response.
        origin = headers.get(b"origin")
        is_own = origin is None or origin.lower() in (b"http://" + host, b"https://" + host)
        if not is_own or headers.get(b"sec-fetch-site", b"none") not in (b"none", b"same-origin"):
            raise PermissionDenied("requests from the web pages of other sites are refused")
        # HTML forms can only GET and POST. PUT is exempt, because "curl -X PUT -d" labels every body as a form.
        if request.method == "POST" and headers.get(b"content-type", b"").lower().startswith(_FORMS):
            if route.touches is Touches.BODY:
                raise Problem(415, "form", "forms are refused: send the body with Content-Type: application/json")
            # These routes refuse any body, and libraries such as axios label even an empty POST as a form. An old
            # browser sends no Origin with a form, but it asks for a page or names the one that it comes from.
            if b"text/html" in headers.get(b"accept", b"").lower() or (origin is None and b"referer" in headers):
                raise Problem(415, "form", "forms are refused: send this request without the header Content-Type")

    def record_refusal(self, scope: Scope, reason: str) -> None:
        self.refusals.record(scope.get("client"), reason, scope.get(TLS_SESSION))

    def _authorize(self, request: HttpRequest, route: HttpRoute, body_keys: Sequence[bytes]) -> None:
        if self.credentials is not None and route.path not in _WITHOUT_CERTIFICATE:
            self._check_role(request, route, body_keys)

    def _check_role(self, request: HttpRequest, route: HttpRoute, body_keys: Sequence[bytes]) -> None:
        session: TlsSession | None = request.scope.get(TLS_SESSION)
        if session is None:
            if self._takes_plain:
                return
            raise PermissionDenied("this gateway requires TLS and got plain text: use https, with a certificate")
        if session.peer is None:
            raise PermissionDenied("this needs a client's certificate: curl --cert tls.crt --key tls.key")
        keys = [only(request.arguments["lock"])] if "lock" in request.arguments else []
        if route.touches is Touches.BODY:
            keys += map(only, body_keys)
        elif route.touches is not Touches.NOTHING:
            keys.append(prefix_range(request.key) if route.touches is Touches.PREFIX else only(request.key))
        session.principal.check(_RIGHTS[route.access], keys)
        request.caller = session.principal

    def _check_host(self, host: bytes) -> None:
        found = _HOST.fullmatch(host)
        if found is None:
            raise InvalidArgument("a request needs one Host header, with a name or an address")
        name = found["name"]
        if name is not None and name.removesuffix(b".") not in self._names:
            raise PermissionDenied(
                f"this gateway does not answer to the name {shown(name)}: use its address, or allow the name with "
                "--http-allow-host (allowed_hosts in a program)"
            )
