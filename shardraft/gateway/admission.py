"""The admission check that every request passes before its handler runs (docs/http/http.md, "Browsers")."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from shardraft.access.grants import Keys
from shardraft.admin.health.causes import Cause
from shardraft.admin.health.findings import Finding, finding_of
from shardraft.errors import InvalidArgument, PermissionDenied
from shardraft.gateway.access_tokens import AccessToken
from shardraft.gateway.authentication import TokenFile
from shardraft.gateway.exchange import HttpRequest, Problem, Scope
from shardraft.gateway.https import RefusalLog, WarningLog
from shardraft.gateway.lock_access import check_keys, check_lock_names, may_access, may_list
from shardraft.gateway.parameters import shown
from shardraft.gateway.routes import PUBLIC_PATHS, Access, HttpRoute, Touches, find_route
from shardraft.requests.kinds import Right
from shardraft.shards.keyspace import prefix_range
from shardraft.tls.credentials import Credentials
from shardraft.tls.https_certificate import HttpsCertificate
from shardraft.tls.session import TlsSession
from shardraft.types import is_loopback

_HOST: Final = re.compile(rb"(?:\d+\.\d+\.\d+\.\d+|\[[0-9a-f:.]+\]|(?P<name>[\w.-]+))(?::\d*)?")
_FORMS: Final = (b"application/x-www-form-urlencoded", b"multipart/form-data", b"text/plain")
_RIGHTS: Final = {
    Access.PROBE: Right.READ,
    Access.READ: Right.READ,
    Access.WRITE: Right.WRITE,
    Access.ADMINISTER: Right.ADMINISTER,
}
TLS_SESSION: Final = "shardraft.tls"
"""The ASGI scope key under which the gateway's own server stores a connection's ``TlsSession``.

The value is None if the caller uses plain text. The key is absent if the gateway is mounted, or serves no HTTPS.
"""


class AdmissionPolicy:
    """Rejects requests from other sites' web pages, which can reach even loopback through a visitor's browser.

    A page can reach a server in two ways. DNS rebinding, which points the page's own name at the server's address,
    shows in ``Host``. A direct cross-site request shows in ``Origin``, ``Sec-Fetch-Site`` or the content type of a
    form. An IP address cannot be rebound, so only names need an allow-list.

    With ``credentials`` or ``tokens``, this class also checks each request against the caller's certificate or access
    token. Hosts cannot do that, because they see only the gateway's certificate.
    """

    def __init__(
        self, allowed_hosts: Iterable[str], credentials: Credentials | None, takes_plain: bool, tokens: TokenFile | None
    ) -> None:
        self.credentials = credentials
        self.tokens = tokens
        self.https_certificate: HttpsCertificate | None = None
        """If set, the gateway's own server shows this certificate instead of that in ``credentials``."""
        self.refusals = RefusalLog()
        self._certificate_warnings = WarningLog("certificate-warning")
        # Plain text beside HTTPS is for a cluster that migrates to TLS. ``https_certificate`` alone never allows it.
        self._takes_plain = takes_plain and credentials is not None
        self._names = {b"localhost"}
        if credentials is not None:
            own = credentials.certificate
            if own.principal.host:
                raise InvalidArgument(f"a gateway needs a client's certificate, not {own.principal}")
            self._names.update(name.lower().encode() for name in own.names)
        for given in [allowed_hosts] if isinstance(allowed_hosts, str) else allowed_hosts:
            self._names.add(re.sub(r"\.?(:\d+)?$", "", given.lower()).encode("idna"))

    @property
    def serves_https(self) -> bool:
        return self.credentials is not None or self.https_certificate is not None

    def refresh(self) -> None:
        """Reload the certificates that have changed."""
        if self.credentials is not None:
            self.credentials.refresh()
        if self.https_certificate is not None:
            self.https_certificate.refresh()
            self._certificate_warnings.record(self.https_certificate.warning())

    def findings(self, *, names_tokens: bool) -> list[Finding]:
        """Return the warnings about the HTTPS certificate and the token file, which no host can report."""
        findings = []
        if self.https_certificate is not None and (warning := self.https_certificate.warning()):
            findings.append(finding_of("warning", "certificate", Cause.HTTPS_CERTIFICATE, f"this gateway: {warning}"))
        if self.tokens is not None:
            self.tokens.refresh()
            for reason, cause in self.tokens.warnings(names_tokens=names_tokens):
                findings.append(finding_of("warning", "access-token", cause, f"this gateway: {reason}"))
        return findings

    def gauges(self) -> dict[str, int | None]:
        """Return the values of those ``metrics.ACCESS_GAUGES`` that apply to this gateway."""
        gauges: dict[str, int | None] = {}
        if self.tokens is not None:
            self.tokens.refresh()
            gauges |= self.tokens.gauges()
        if self.https_certificate is not None:
            gauges["gateway_https_certificate_warning"] = int(bool(self.https_certificate.warning()))
            gauges["gateway_https_certificate_end_timestamp_seconds"] = self.https_certificate.leaf.ends
        return gauges

    def admit(self, request: HttpRequest) -> HttpRoute:
        """Route, parse and check ``request``. If it then has a ``caller``, ``authorize_locks`` must follow."""
        # With access tokens, identify the caller before routing, so that an unknown caller gets no other error.
        if self.tokens is not None and request.path.decode("latin-1") not in PUBLIC_PATHS:
            self._authenticate(request)
        route, tail = find_route(request.method, request.path, request.query)
        route.bind(request, tail)
        self._check(request, route)
        return route

    def check_caller(self, request: HttpRequest, route: HttpRoute) -> None:
        """Authenticate the caller, and authorize the request. The other checks depend only on method and headers."""
        if request.caller is None:
            self._authenticate(request)
        _authorize(request, route)

    def _check(self, request: HttpRequest, route: HttpRoute) -> None:
        if route.path not in PUBLIC_PATHS:
            self.check_caller(request, route)
        if route.touches is Touches.BODY:
            request.authorize = partial(_authorize_body, request)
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

    def record_refusal(self, scope: Scope, reason: str, caller: object = None) -> None:
        token_name = caller.name if isinstance(caller, AccessToken) else ""
        self.refusals.record(scope.get("client"), reason, scope.get(TLS_SESSION), token_name)

    def _authenticate(self, request: HttpRequest) -> None:
        """Set ``request.caller``, or raise. It stays None only if this gateway admits anonymous callers."""
        session: TlsSession | None = request.scope.get(TLS_SESSION)
        if session is None and self.serves_https:
            self._check_plain_text(request.scope)
        peer = None if session is None else session.peer
        # An invalid access token never falls back to the certificate, whose rights the caller did not ask for.
        if self.tokens is not None and (peer is None or b"authorization" in request.headers):
            self.tokens.authenticate(request)
        elif peer is not None:
            request.caller = peer.principal
        elif session is not None and self.credentials is not None:
            raise PermissionDenied("this needs a client's certificate: curl --cert tls.crt --key tls.key")

    def _check_plain_text(self, scope: Scope) -> None:
        if self.tokens is None:
            if not self._takes_plain:
                remedy = "use https" if self.credentials is None else "use https, with a certificate"
                raise PermissionDenied(f"this gateway requires TLS and got plain text: {remedy}")
        elif TLS_SESSION in scope:  # Otherwise the gateway is mounted, and its application supplies HTTPS.
            client = scope.get("client")
            if not (self._takes_plain and client and is_loopback(client[0])):
                # The status is not 401, which would make a browser ask for a secret and send it unencrypted.
                raise PermissionDenied("this gateway accepts access tokens only over TLS and got plain text: use https")

    def _check_host(self, host: bytes) -> None:
        found = _HOST.fullmatch(host)
        if found is None:
            raise InvalidArgument("a request needs one Host header, with a name or an address")
        name = found["name"]
        if name is None or (bare := name.removesuffix(b".")) in self._names:
            return
        if self.https_certificate is None or bare not in self.https_certificate.names:
            raise PermissionDenied(
                f"this gateway does not answer to the name {shown(name)}: use its address, or allow the name with "
                "--http-allow-host (allowed_hosts in a program)"
            )


def _authorize(request: HttpRequest, route: HttpRoute) -> None:
    """Check the route's right on the key, prefix and lock that the URL names.

    Bounds, cursors and resume tokens need no check here: the router confines each of them to that key or prefix.
    """
    if request.caller is None:
        return
    keys: list[Keys] = [request.arguments["lock"]] if "lock" in request.arguments else []
    if route.touches in (Touches.PREFIX, Touches.LOCK_PREFIX):
        keys.append(prefix_range(request.key))
    elif route.touches in (Touches.KEY, Touches.LOCK):
        keys.append(request.key)
    request.caller.check(_RIGHTS[route.access], keys)


async def authorize_locks(request: HttpRequest, route: HttpRoute) -> None:
    """Raise ``PermissionDenied`` if the URL reaches a lock that the caller may not use, by its name or its keys."""
    right = _RIGHTS[route.access]
    if "lock" in request.arguments:
        check_lock_names(request, right, [request.arguments["lock"]])
    if route.touches in (Touches.LOCK, Touches.LOCK_PREFIX):
        check_lock_names(request, right, [request.key])
    elif route.touches in (Touches.KEY, Touches.PREFIX):
        await check_keys(request, right, [request.key], may_access if route.touches is Touches.KEY else may_list)


async def _authorize_body(request: HttpRequest, written: Sequence[bytes], checked: Sequence[bytes]) -> None:
    if request.caller is not None:
        request.caller.check(Right.WRITE, written)
        request.caller.check(Right.READ, checked)
        await check_keys(request, Right.WRITE, written, may_access)
        await check_keys(request, Right.READ, checked, may_access)
