"""Builds the OpenAPI document from the response schemas and the route table."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from shardraft import __version__
from shardraft.gateway.batches import batch_schema
from shardraft.gateway.exchange import EVENTS, JSON, OCTETS, PROBLEM

if TYPE_CHECKING:
    from shardraft.gateway.routes import HttpRoute

Json: TypeAlias = dict[str, Any]

_TEXT: Final = {"type": "string"}
_BINARY: Final = {"type": "string", "format": "binary"}
# Without a format, generators choose 32 bits.
_INTEGER: Final = {"type": "integer", "format": "int64"}
_NUMBER: Final = {"type": "number", "format": "double"}
_BOOLEAN: Final = {"type": "boolean"}
_IN_PATH: Final = {
    "key": {"type": "string", "minLength": 1},
    "name": {"type": "string", "pattern": r"^([^{}]+$|[^{}]*\{[^}]+\})"},  # Braces, if any, enclose a tag.
}


def _object(required: Json, **optional: Json) -> Json:
    # Some generated clients refuse unknown fields unless the schema allows them, and a later version may add fields.
    properties = required | optional
    return {"type": "object", "required": list(required), "properties": properties, "additionalProperties": True}


def _one_of(*words: str) -> Json:
    return {"type": "string", "enum": list(words)}


def _list(items: Json) -> Json:
    return {"type": "array", "items": items}


def _or_null(schema: Json) -> Json:
    return schema | {"type": [schema["type"], "null"]}


def _named(name: str) -> Json:
    return {"$ref": f"#/components/schemas/{name}"}


_UNREACHABLE: Final = _list(_object({"endpoint": _TEXT, "reason": _TEXT}))
SCHEMAS: Final[dict[str, Json]] = {
    "Problem": _object(
        {"title": _TEXT, "status": _INTEGER, "code": _TEXT, "detail": _TEXT, "applied": _one_of("no", "unknown")},
        found_revision=_INTEGER,
        key=_TEXT,
        key_base64=_TEXT,
        age_seconds=_or_null(_NUMBER),
    ),
    "Batch": batch_schema(),
    "Written": _object({"revision": _INTEGER}),
    "Deleted": _object({"deleted": _BOOLEAN, "revision": _or_null(_INTEGER)}),
    "Item": _object(
        {"revision": _INTEGER}, key=_TEXT, key_base64=_TEXT, value=_TEXT, value_base64=_TEXT, ttl_seconds=_NUMBER
    ),
    "Page": _object({"items": _list(_named("Item")), "cursor": _or_null(_TEXT)}),
    "Child": _object({}, key=_TEXT, key_base64=_TEXT),
    "Children": _object({"items": _list(_named("Child")), "cursor": _or_null(_TEXT)}),
    "Lease": _object({"fencing": _INTEGER, "ttl_seconds": _NUMBER}),
    "Holder": _object({"fencing": _INTEGER, "waiting": _INTEGER}, holder=_TEXT, holder_base64=_TEXT),
    "Node": _object(
        {
            "id": _INTEGER,
            "tier": _INTEGER,
            "parents": _list(_INTEGER),
            "children": _list(_INTEGER),
            "age_seconds": _or_null(_NUMBER),
            "lag_entries": _or_null(_INTEGER),
        }
    ),
    "Part": _object({"id": _INTEGER, "learner": _INTEGER, "shards": _list(_INTEGER), "state": _or_null(_TEXT)}),
    "Tree": _object({"nodes": _list(_named("Node")), "parts": _list(_named("Part")), "unreachable": _UNREACHABLE}),
    "Finding": _object(
        {
            "severity": _one_of("unavailable", "degraded", "warning"),
            "code": _TEXT,
            "reason": _TEXT,
            "remedy": _TEXT,
            "hosts": _list(_INTEGER),
            "shards": _list(_INTEGER),
            "domain": _TEXT,
            "page": _TEXT,
        }
    ),
    "Health": _object(
        {
            "verdict": _one_of("healthy", "degraded", "unavailable"),
            "findings": _list(_named("Finding")),
            "can_stop": _or_null(
                _object(
                    {"host": _INTEGER, "hosts": _list(_INTEGER), "safe": _BOOLEAN, "findings": _list(_named("Finding"))}
                )
            ),
        }
    ),
    "Process": _object(
        {
            "id": _INTEGER,
            "version": _TEXT,
            "tier": _INTEGER,
            "uptime_ms": _INTEGER,
            "shards": _list(_object({"shard": _INTEGER, "role": _TEXT, "term": _INTEGER, "applied_index": _INTEGER})),
            "counters": {"type": "object", "additionalProperties": _INTEGER},
        }
    ),
    "Status": _object(
        {
            "shards": _list(_object({"shard": _INTEGER, "leader": _or_null(_INTEGER)})),
            "hosts": _list(_named("Process")),
            "learners": _list(_named("Process")),
            "unreachable": _UNREACHABLE,
        }
    ),
}
_HEADERS: Final = {
    "ETag": (_TEXT, "The key's revision, in quotes."),
    "Shardraft-Revision": (_INTEGER, "The key's revision."),
    "Shardraft-Index": (_INTEGER, "How far the replica had applied its log."),
    "Shardraft-Tier": (_INTEGER, "The tier that answered; 0 is a voter."),
    "Shardraft-Age": (_NUMBER, "An upper bound on the data's age, in seconds; absent if unknown."),
    "Shardraft-Token": (_TEXT, "A read with this as `at_least` sees the write, at any tier."),
    "Content-Range": (_TEXT, "The first and last byte of the part, and the length of the value."),
    "Retry-After": (_INTEGER, "The seconds to wait before the next attempt."),
}
_REVISION: Final = ("ETag", "Shardraft-Revision")
_PROVENANCE: Final = ("Shardraft-Index", "Shardraft-Tier", "Shardraft-Age")


def _response(description: str, schema: Json, *headers: str, media_type: str = JSON) -> Json:
    described = {name: {"schema": _HEADERS[name][0], "description": _HEADERS[name][1]} for name in headers}
    return {"description": description, "headers": described, "content": {media_type: {"schema": schema}}}


RESPONSES: Final = {
    "Value": _response("The value, byte for byte.", _BINARY, *_REVISION, *_PROVENANCE, media_type=OCTETS),
    "Written": _response("A majority has it on disk.", _named("Written"), *_REVISION, "Shardraft-Token"),
    "Deleted": _response("The key is gone; `deleted` says whether it was there.", _named("Deleted"), "Shardraft-Token"),
    "Page": _response(
        "Keys in order; `cursor` is null on the last page. An item has `ttl_seconds` only if it expires. "
        "The age is that of the page's oldest data.",
        _named("Page"),
        "Shardraft-Age",
    ),
    "Children": _response(
        "Keys in order; one that ends with the separator stands for a subtree. `cursor` is null on the last page.",
        _named("Children"),
    ),
    "Count": _response("The number of keys.", _object({"count": _INTEGER})),
    "Revisions": _response(
        "The batch was applied; one revision per operation.", _object({"revisions": _list(_INTEGER)}), "Shardraft-Token"
    ),
    "Kept": _response("The key has the new TTL. Watchers get no event.", _object({"ttl_seconds": _NUMBER})),
    "Total": _response(
        "The number right after the addition. A counter that has outgrown 64 bits is returned in full.",
        _object({"value": _INTEGER}),
        "Shardraft-Token",
    ),
    "Events": _response(
        "`ready`, then `put` and `delete` with an Item, or `error` with a Problem. "
        'Each change of a group except the last has `"more": true`. '
        "If the changes after the token are no longer kept, that Problem has the code `compacted`. "
        "With `follow`, a listing replaces that error, and `ready` if there is no token: "
        "`reset`, a `put` for each key, and `listed`. "
        "With `Last-Event-ID` or `Accept: text/event-stream`, an `error` event with a `retry:` delay replaces the "
        "status 503 and ends the stream, because an EventSource never reconnects after a status other than 200. "
        "Permanent errors, such as 401 and 403, keep their status. An EventSource also stops for good if a load "
        "balancer answers with an error, and in Node.js 20 and 22 if a connection is refused.",
        _TEXT,
        media_type=EVENTS,
    ),
    "Lease": _response("The lock is held for the TTL, counted from when the request was sent.", _named("Lease")),
    "Holder": _response("Who holds the lock, and how many wait.", _named("Holder")),
    "Tree": _response("Every host and learner that answers.", _named("Tree")),
    "Status": _response("The leaders, and the status of each process.", _named("Status")),
    "Health": _response("The verdict, also when it is a bad one.", _named("Health")),
    "Text": _response("Lines of text.", _TEXT, media_type="text/plain"),
    "Document": _response("A description of this interface.", {"type": "object", "additionalProperties": True}),
}
_PART_OF_VALUE: Final = _response(
    "The part of the value that `Range` selects.", _BINARY, *_REVISION, *_PROVENANCE, "Content-Range", media_type=OCTETS
)
_PROBLEMS: Final = {
    400: "The request is malformed, or has an unsupported header.",
    401: "The access token is missing, unknown, revoked or expired.",
    403: "The caller lacks the right, or the request comes from a foreign web page or names a forbidden host.",
    404: "There is no such key, or nobody holds the lock.",
    408: "The request did not arrive in time.",
    409: "Somebody else holds the lock, or the lease is lost.",
    412: "The condition does not hold.",
    413: "The value or batch is too large.",
    415: "The body is a form, is encoded, or is not expected. An empty POST with the content type of a form, as axios "
    "sends it, is accepted unless it has `Accept: text/html`, or a `Referer` without an `Origin`.",
    416: "The range selects no part of the value.",
    431: "The request line and headers are too large.",
    501: "Some hosts run a version that does not support this request.",
    503: "Nothing was done; try again.",
    504: "It is unknown whether the write was applied.",
}
_SECURITY_SCHEMES: Final = {
    "accessToken": {"type": "http", "scheme": "bearer", "description": "The secret from `shardraft tokens create`."},
    "accessTokenAsPassword": {"type": "http", "scheme": "basic", "description": "The same secret, with any user name."},
}


def document_of(routes: Sequence[HttpRoute], root: str, public_paths: Sequence[str]) -> Json:
    """Return the OpenAPI document for an app that is mounted at ``root``."""
    paths: dict[str, Json] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route, route.path in public_paths)
    problems = {f"Problem{status}": _problem_response(status) for status in _PROBLEMS}
    return {
        "openapi": "3.1.0",
        "info": {"title": "shardraft", "version": __version__, "summary": "A replicated, sharded key-value store."},
        "servers": [{"url": root or "/"}],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "responses": RESPONSES | problems, "securitySchemes": _SECURITY_SCHEMES},
    }


def _problem_response(status: int) -> Json:
    headers = ["Retry-After"] if status == 503 else []
    return _response(_PROBLEMS[status], _named("Problem"), *headers, media_type=PROBLEM)


def _operation(route: HttpRoute, is_public: bool) -> Json:
    in_path = {"in": "path", "required": True, "description": "Any bytes, percent-encoded."}
    parameters = [{"name": name, **in_path, "schema": _IN_PATH[name]} for name in re.findall(r"{(\w+)}", route.path)]
    parameters += [
        {
            "name": each.name,
            "in": "header" if each.is_header else "query",
            "required": each.is_required,
            "description": each.description,
            "schema": each.syntax.schema,
        }
        for each in route.parameters
    ]
    responses = {"200": {"$ref": f"#/components/responses/{route.response}"}}
    if route.response == "Value":
        responses["206"] = _PART_OF_VALUE
        responses["304"] = {"description": "The key is still at that revision."}
    responses |= {str(status): {"$ref": f"#/components/responses/Problem{status}"} for status in _refusals(route)}
    # The empty alternative stands for a client certificate, or a gateway that requires no authentication.
    security: list[Json] = [
        {"accessToken": []},
        *([{"accessTokenAsPassword": []}] if route.method == "GET" else []),
        {},
    ]
    if is_public:
        del responses["401"]
    operation = {
        "operationId": route.handle.__name__,
        "summary": route.summary,
        "tags": [route.access.value],
        "parameters": parameters,
        "responses": responses,
        "security": [] if is_public else security,
    }
    if route.response == "Revisions":
        return operation | {"requestBody": {"required": True, "content": {JSON: {"schema": _named("Batch")}}}}
    return operation | ({"requestBody": {"content": {OCTETS: {"schema": _BINARY}}}} if route.takes_value else {})


def _refusals(route: HttpRoute) -> list[int]:
    names = {each.name for each in route.parameters}
    is_write = route.method != "GET"
    possible = {
        404: route.response in ("Value", "Kept", "Holder"),
        409: bool(names & {"wait", "fencing"}),
        412: bool(names & {"If-Match", "lock"}),
        413: is_write,
        415: route.access.value != "probe",
        416: "Range" in names,
        501: bool(names),
        504: is_write,
    }
    return [status for status in _PROBLEMS if possible.get(status, True)]
