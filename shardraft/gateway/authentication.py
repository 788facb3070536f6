"""Finds the access token of a request in the gateway's token file, and reloads that file."""

from __future__ import annotations

import base64
import logging
import time
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.admin.health.causes import Cause
from shardraft.errors import InvalidArgument
from shardraft.gateway.access_tokens import AccessToken, decode_tokens, expiry_warning, hash_of, read_token_file
from shardraft.gateway.exchange import HttpRequest, Problem
from shardraft.gateway.https import WarningLog
from shardraft.tls.chain import date_of
from shardraft.tls.file_mounts import is_replaced, mount_warning

RELOAD_SECONDS: Final = 1.0
"""A request is checked against a copy of the token file that is at most this old."""
_BASIC_METHODS: Final = ("GET", "HEAD")
"""A browser adds Basic credentials to requests by itself, even to those of other sites, so they must not write."""
_BEARER_CHALLENGE: Final = (b"www-authenticate", b'Bearer realm="shardraft"')
_INVALID_TOKEN_CHALLENGE: Final = (b"www-authenticate", b'Bearer realm="shardraft", error="invalid_token"')
"""Only for a request that has a Bearer token (RFC 6750, section 3.1)."""
_BASIC_CHALLENGE: Final = (b"www-authenticate", b'Basic realm="shardraft", charset="UTF-8"')


class TokenFile:
    """The access tokens in the file ``path``.

    Requests and open streams trigger the reloads, because a mounted gateway has no background task. The file is only
    read, so any number of processes can share it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path.expanduser().absolute()
        self._tokens: dict[str, AccessToken] | None = None
        """The access tokens by the hash of their secret, or None while the file is unusable."""
        self._data: bytes | None = None
        self._fault = ""
        self._warning_log = WarningLog("token-warning")
        self._reload()

    def warnings(self, *, names_tokens: bool = True) -> list[tuple[str, Cause]]:
        """Return the reason and the cause of each problem that needs an operator.

        Without ``names_tokens``, the reasons reveal no name and no grant, which may be those of another tenant.
        """
        if self._tokens is None:
            reason = self._fault if names_tokens else "the token file cannot be used; the log says why"
            return [(reason, Cause.TOKEN_FILE_UNUSABLE)]
        found = [
            (mount_warning("token file", self._path), Cause.TOKEN_FILE_MOUNTED),
            (expiry_warning(self._tokens.values(), names_tokens=names_tokens), Cause.TOKEN_EXPIRES),
        ]
        return [(reason, cause) for reason, cause in found if reason]

    def gauges(self) -> dict[str, int | None]:
        """Return the file's ``metrics.ACCESS_GAUGES``. Those that describe its content are absent if it is unusable."""
        if self._tokens is None or self._data is None:
            return {"gateway_token_file_unusable": 1}
        return {
            "gateway_token_file_unusable": 0,
            "gateway_token_file_checksum": zlib.crc32(self._data),
            "gateway_token_warning": int(bool(self.warnings())),
            "gateway_token_end_timestamp_seconds": min((each.expires for each in self._tokens.values()), default=None),
        }

    def refresh(self) -> None:
        if time.monotonic() - self._read_at >= RELOAD_SECONDS:
            self._reload()

    def authenticate(self, request: HttpRequest) -> None:
        """Set ``request.caller`` to its access token. Raises a 401 ``Problem``, or 503 if the file is unusable."""
        # The time of a lookup by hash reveals nothing about a secret.
        sha256 = hash_of(_secret_of(request))
        if sha256 not in (self._tokens or ()) and self._stamp_now() != self._stamp:
            self._reload()  # A new access token works at once.
        token = self._find(sha256)
        if token is None:
            raise _unauthenticated(request, "the access token is unknown or revoked")
        request.caller = token  # The log also names a token that has expired.
        _check_expiry(request, token)

    def check_unchanged(self, request: HttpRequest, admitted: AccessToken) -> None:
        """Raise a ``Problem`` unless the access token that ``request`` was admitted with still has the same rights."""
        token = self._find(admitted.sha256)
        if token is None or token.grants != admitted.grants:
            raise _unauthenticated(request, f"the access token {admitted.name} was revoked or changed")
        _check_expiry(request, token)

    def _find(self, sha256: str) -> AccessToken | None:
        self.refresh()
        tokens = self._tokens
        if tokens is None:
            detail = "this gateway cannot use its token file: see its log, or ask another gateway"
            raise Problem(503, "unavailable", detail, [(b"retry-after", b"1")])
        return tokens.get(sha256)

    def _reload(self) -> None:
        read_at, stamp, data = time.monotonic(), self._stamp_now(), None
        try:
            if is_replaced(self._path):  # The new file may have revoked any access token.
                raise InvalidArgument(mount_warning("token file", self._path))
            # Compare the content, because two edits within one tick of the file system's clock have the same stamp.
            data = read_token_file(self._path)
            if data != self._data:
                self._tokens = {token.sha256: token for token in decode_tokens(data, self._path)}
                self._fault = ""
        except InvalidArgument as error:
            self._tokens = None
            if str(error) != self._fault:
                self._fault = str(error)
                extra = {"event": "token-file-unusable", "fields": {"reason": self._fault}}
                logging.getLogger("shardraft").warning("refusing all access tokens: %s", self._fault, extra=extra)
        self._data = data
        self._read_at: float = read_at
        self._stamp: tuple[int, ...] = stamp
        self._warning_log.record("" if self._fault else "; ".join(reason for reason, _ in self.warnings()))

    def _stamp_now(self) -> tuple[int, ...]:
        try:
            found = self._path.stat()
        except OSError:
            return ()
        return found.st_ino, found.st_ctime_ns, found.st_size


def _secret_of(request: HttpRequest) -> bytes:
    scheme, _, value = request.headers.get(b"authorization", b"").partition(b" ")
    if scheme.lower() == b"bearer":
        return value.strip()
    if scheme.lower() == b"basic":
        if request.method not in _BASIC_METHODS:
            raise _unauthenticated(request, "Basic authentication is only for GET and HEAD: use Authorization: Bearer")
        with suppress(ValueError):
            return base64.b64decode(value.strip(), validate=True).partition(b":")[2].strip()
    raise _unauthenticated(
        request, "this request needs an access token: send it as Authorization: Bearer, or as a browser's password"
    )


def _check_expiry(request: HttpRequest, token: AccessToken) -> None:
    if token.has_expired:
        raise _unauthenticated(request, f"the access token {token.name} expired on {date_of(token.expires)}")


def _unauthenticated(request: HttpRequest, detail: str) -> Problem:
    has_bearer_token = request.headers.get(b"authorization", b"").lower().startswith(b"bearer ")
    bearer = _INVALID_TOKEN_CHALLENGE if has_bearer_token else _BEARER_CHALLENGE
    # Basic comes first, because some proxies forward only the first challenge, and only browsers depend on one.
    challenges = [_BASIC_CHALLENGE, bearer] if request.method in _BASIC_METHODS else [bearer]
    return Problem(401, "unauthenticated", detail, challenges)
