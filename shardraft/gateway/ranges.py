"""Byte ranges of a value (RFC 9110, section 14)."""

from __future__ import annotations

from shardraft.gateway.exchange import OCTETS, Headers, HttpRequest, HttpResponse, Problem


def value_response(request: HttpRequest, value: bytes, revision: int, headers: Headers) -> HttpResponse:
    """Return a response with the whole value, or with the part that the ``Range`` header selects."""
    etag, size = b'"%d"' % revision, len(value)
    if "Range" not in request.arguments or request.arguments.get("If-Range", etag) != etag:
        return HttpResponse(200, OCTETS, value, headers)
    first, last = request.arguments["Range"]
    start = int(first) if first else max(size - int(last), 0)
    end = min(int(last) + 1, size) if first and last else size
    if start == size == 0:  # The range covers the whole value, and Content-Range cannot describe zero bytes.
        return HttpResponse(200, OCTETS, value, headers)
    if start >= end:
        detail = f"Range selects no part of the value, whose length is {size}"
        raise Problem(416, "range_not_satisfiable", detail, [(b"content-range", b"bytes */%d" % size)])
    content_range = b"content-range", b"bytes %d-%d/%d" % (start, end - 1, size)
    return HttpResponse(206, OCTETS, value[start:end], [*headers, content_range])
