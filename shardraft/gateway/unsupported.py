"""Refuses headers and bodies that a route would otherwise ignore, since success would mislead the caller."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Container, Mapping
from email.utils import parsedate
from typing import Final

from shardraft.errors import TooLarge
from shardraft.gateway.exchange import HttpRequest, Problem

_CONDITIONS: Final = "use a conditional PUT or DELETE on /v1/kv/{key}"
_REMEDIES: Final = {
    b"content-range": "send the whole value",
    b"if-match": _CONDITIONS,
    b"if-none-match": _CONDITIONS,
    b"if-unmodified-since": "keys have no modification time, so use If-Match",
    b"if-modified-since": "keys have no modification time, so use If-None-Match with the ETag",
    b"if-range": "use If-Match",
    b"range": "only GET /v1/kv/{key} takes a range",
    b"x-http-method-override": "send the request with that method",
}
_BEFORE_ALL_DATA_YEAR: Final = 2020
"""A year before any cluster existed. An If-Modified-Since date before this year is met by all data."""


def check_headers(request: HttpRequest, supported: Container[bytes]) -> None:
    for name in request.headers:
        if name not in _REMEDIES or name in supported:
            continue
        if request.method not in ("GET", "HEAD") or not _selects_full_response(name, request.headers):
            detail = f"this route does not support {name.decode().title()}: {_REMEDIES[name]}"
            raise Problem(400, "unsupported_header", detail)
    if request.method == "POST" and b"idempotency-key" in request.headers:
        raise Problem(400, "unsupported_header", f"Idempotency-Key is not supported: {_CONDITIONS}")
    if request.headers.get(b"transfer-encoding", b"chunked").strip().lower() != b"chunked":
        raise Problem(415, "encoded_body", "the only supported Transfer-Encoding is chunked")


def _selects_full_response(name: bytes, headers: Mapping[bytes, bytes]) -> bool:
    """Returns whether a read gets the full response even with the header ``name``, so that ignoring it is correct.

    Browsers and caches send such headers.
    """
    value = headers[name]
    if name == b"if-modified-since":
        # HTTP ignores If-Modified-Since when If-None-Match is present. Scripts send 0 or an ancient date to bypass
        # caches.
        date = parsedate(value.decode("latin-1"))
        return b"if-none-match" in headers or value == b"0" or (date is not None and date[0] < _BEFORE_ALL_DATA_YEAR)
    # The remaining headers are checked only on routes that send no ETag, so an ETag in If-Range or If-None-Match never
    # matches.
    if name == b"range":
        return value == b"bytes=0-" or b"if-range" in headers
    return name == b"if-range" or (name == b"if-none-match" and value != b"*")


def check_digests(request: HttpRequest, body: bytes) -> None:
    for name in (b"content-md5", b"content-digest", b"repr-digest", b"digest"):
        if name not in request.headers:
            continue
        text = ("md5=" if name == b"content-md5" else "") + request.headers[name].decode("latin-1")
        digests = set(re.findall(r"(?i)\b(md5|sha-256|sha-512)=:?([\w+/=]*)", text))
        if not digests:
            raise Problem(400, "unsupported_header", f"{name.decode().title()} must use sha-256, sha-512 or md5")
        for algorithm, expected in digests:
            actual = hashlib.new(algorithm.lower().replace("-", ""), body, usedforsecurity=False).digest()
            if base64.b64encode(actual).decode() != expected:
                raise Problem(400, "digest_mismatch", f"the body does not match {name.decode().title()}")


def unexpected_body() -> Problem:
    return Problem(415, "unexpected_body", "this route takes no body: put the parameters into the query")


async def check_no_streamed_body(request: HttpRequest) -> None:
    """Reject a non-empty body of unknown length.

    The body has to be read first, because some clients send an empty chunked body with every POST.
    """
    if b"transfer-encoding" in request.headers or request.scope.get("http_version", "1.1") not in ("1.0", "1.1"):
        try:
            await request.body(0)
        except TooLarge:
            raise unexpected_body() from None
