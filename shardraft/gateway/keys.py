"""Requests that read and write keys."""

from __future__ import annotations

from shardraft.errors import Conflict, InvalidArgument
from shardraft.gateway.exchange import OCTETS, HttpRequest, HttpResponse, Problem, json_response
from shardraft_router import Linearizable, Reading, ReadPolicy, Stale


async def get_key(request: HttpRequest) -> HttpResponse:
    reading = await request.router.read(request.key, _policy(request), timeout_seconds=request.timeout_seconds)
    headers = _provenance(reading)
    if reading.value is None or reading.revision is None:
        raise Problem(404, "not_found", "there is no such key", headers)
    if request.arguments.get("If-Match", reading.revision) != reading.revision:
        raise Conflict(found_revision=reading.revision)
    headers += _revision_headers(reading.revision)
    if (known := request.arguments.get("If-None-Match")) is not None:
        tags = {tag.strip().removeprefix(b"W/").strip(b'"') for tag in known.split(b",")}
        if tags & {b"*", b"%d" % reading.revision}:
            return HttpResponse(304, OCTETS, b"", headers)
    return HttpResponse(200, OCTETS, reading.value, headers)


async def put_key(request: HttpRequest) -> HttpResponse:
    condition = _condition(request)
    value = await request.body(1 << 20)
    revision = await request.router.put(
        request.key, value, if_revision=condition, timeout_seconds=request.timeout_seconds
    )
    return json_response({"revision": revision}, _revision_headers(revision))


async def delete_key(request: HttpRequest) -> HttpResponse:
    revision = await request.router.delete(
        request.key, if_revision=_condition(request), timeout_seconds=request.timeout_seconds
    )
    return json_response({"deleted": revision is not None, "revision": revision})


def _policy(request: HttpRequest) -> ReadPolicy:
    return Stale() if request.arguments.get("policy") == "stale" else Linearizable()


def _condition(request: HttpRequest) -> int | None:
    """The revision that the key must be at, 0 for absent, however it was said."""
    arguments = request.arguments
    revisions: set[int] = {arguments[name] for name in ("if_revision", "If-Match") if name in arguments}
    if arguments.get("if_absent") or "If-None-Match" in arguments:
        revisions.add(0)
    if len(revisions) > 1:
        raise InvalidArgument("the conditions contradict each other")
    return revisions.pop() if revisions else None


def _revision_headers(revision: int) -> list[tuple[bytes, bytes]]:
    return [(b"etag", b'"%d"' % revision), (b"shardraft-revision", b"%d" % revision)]


def _provenance(reading: Reading) -> list[tuple[bytes, bytes]]:
    headers = [(b"shardraft-index", b"%d" % reading.applied_index), (b"shardraft-tier", b"%d" % reading.tier)]
    if reading.age_seconds is not None:
        headers.append((b"shardraft-age", b"%.6f" % reading.age_seconds))
    return headers
