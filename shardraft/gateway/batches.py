"""``POST /v1/batch``. Parsing is strict, because a misspelt condition must not become an unconditional write."""

from __future__ import annotations

import base64
import json
import re
from typing import Any, Final

from shardraft.config import CLIENT_BATCH_BYTES_MAX, CLIENT_OPERATIONS_MAX
from shardraft.errors import InvalidArgument, TooLarge
from shardraft.gateway import parameters as p
from shardraft.gateway.exchange import JSON, HttpRequest, HttpResponse, Problem, json_response
from shardraft.gateway.locks import apply_batch
from shardraft.gateway.unsupported import check_digests
from shardraft_router import Delete, Keep, Put

BODY_BYTES_MAX: Final = 2 * CLIENT_BATCH_BYTES_MAX
"""The maximum size of a batch request's body. It is large enough for the largest batch encoded in base64."""
BODY_DEPTH_MAX: Final = 8
"""The most levels of nesting in a body. A valid one has three; the rest leaves room for a more precise error."""
BODY_PARTS_MAX: Final = 24 * CLIENT_OPERATIONS_MAX
"""The most strings, brackets and commas in a body. An operation with every field has 19."""

_PARTS: Final = re.compile(rb'[^][{},"]*+(?:"(?:[^"\\]++|\\.)*+"?|([][{},])|\Z)', re.DOTALL)
"""Skips to the next string, bracket or comma, and matches it. Group 1 is the bracket or comma."""
_OPTIONS: Final = {
    "if_revision": p.IF_REVISION.syntax,
    "if_absent": p.IF_ABSENT.syntax,
    "ttl_seconds": p.TTL.syntax,
    "keep_ttl": p.IF_ABSENT.syntax,
}
_OPERATIONS: Final[dict[str, tuple[type[Put | Delete | Keep], tuple[str, ...], tuple[str, ...]]]] = {
    "put": (Put, ("key", "value"), ("if_revision", "if_absent", "ttl_seconds", "keep_ttl")),
    "delete": (Delete, ("key",), ("if_revision",)),
    "check": (Keep, ("key",), ("if_revision", "if_absent")),
    "keep": (Keep, ("key",), ("if_revision", "ttl_seconds")),
}
"""Maps each ``op`` of a batch request to its operation class, its required fields and its optional fields."""
_TYPES: Final = {"boolean": (bool,), "integer": (int,), "number": (int, float)}


async def write_batch(request: HttpRequest) -> HttpResponse:
    is_beyond_limit = request.backend.usage.requests_left() < 0
    media_type, *parameters = request.headers.get(b"content-type", b"").lower().replace(b'"', b"").split(b";")
    if media_type.strip() != JSON.encode() or {each.strip() for each in parameters} - {b"", b"charset=utf-8"}:
        raise Problem(415, "not_json", f"a batch must be JSON in UTF-8: send it with Content-Type: {JSON}")
    body = await request.body(BODY_BYTES_MAX)
    check_digests(request, body)
    writes = parse_batch(body)
    if is_beyond_limit and any(isinstance(write, Put) for write in writes):
        raise request.backend.usage.refusal()  # It was admitted only because it might have had no put.
    keys = [write.key for write in writes]
    await request.authorize(
        [write.key for write in writes if not _is_check(write)], [write.key for write in writes if _is_check(write)]
    )
    revisions = await apply_batch(request, writes)
    token = request.router.causal().token_for(*keys)
    return json_response({"revisions": revisions}, [(b"shardraft-token", token.encode())])


def _is_check(write: Put | Delete | Keep) -> bool:
    return isinstance(write, Keep) and write.ttl_seconds is None


def parse_batch(body: bytes) -> list[Put | Delete | Keep]:
    """Parse the JSON body of a batch request. Raises ``InvalidArgument`` or ``TooLarge``."""
    _check_structure(body)
    try:
        document = json.loads(body, object_pairs_hook=_unique_fields)
    except InvalidArgument:
        raise
    except (json.JSONDecodeError, UnicodeError, RecursionError) as error:
        raise InvalidArgument(f"the body is not valid JSON: {error}") from None
    except ValueError:
        # Python's own text tells the caller to change a limit of the gateway's interpreter.
        raise InvalidArgument("the body has a number with too many digits") from None
    operations = document.get("operations") if isinstance(document, dict) else None
    if not isinstance(operations, list) or not operations:
        raise InvalidArgument('the body must be {"operations": [...]}, with at least one operation')
    _check_fields(document, ["operations"])
    if len(operations) > CLIENT_OPERATIONS_MAX:
        raise TooLarge(f"a batch of {len(operations)} operations is above the limit of {CLIENT_OPERATIONS_MAX}")
    writes = []
    for position, operation in enumerate(operations):
        try:
            writes.append(_parse_operation(operation))
        except InvalidArgument as error:
            raise InvalidArgument(f"operations[{position}]: {error}") from None
    return writes


def _check_structure(body: bytes) -> None:
    """Refuse a body with too many values or levels before it is parsed: parsed JSON can take 50 times its size."""
    if not (encoding := json.detect_encoding(body)).startswith("utf-8"):
        body = body.decode(encoding, "replace").encode()  # ``json.loads`` accepts UTF-16 and UTF-32 too.
    depth = containers = 0
    for count, part in enumerate(_PARTS.finditer(body)):
        if part[1] in (b"[", b"{"):
            depth, containers = depth + 1, containers + 1
        elif part[1] in (b"]", b"}"):
            depth -= 1
        if depth > BODY_DEPTH_MAX:
            raise InvalidArgument(f"the body nests more than {BODY_DEPTH_MAX} levels: a value must be a string")
        if count > BODY_PARTS_MAX or containers > CLIENT_OPERATIONS_MAX + BODY_DEPTH_MAX:
            raise TooLarge(f"the body has more elements than the largest batch, of {CLIENT_OPERATIONS_MAX} operations")


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = {}
    for name, value in pairs:
        if name in fields:
            raise InvalidArgument(f"the field {_shown(name)} is given twice")
        fields[name] = value
    return fields


def _check_fields(fields: dict[str, Any], known: list[str]) -> None:
    for name in fields:
        if name not in known:
            raise InvalidArgument(f"unknown field {_shown(name)}; expected {', '.join(known)}")


def _shown(name: str) -> str:
    return p.shown(name.encode(errors="replace"))


def _parse_operation(fields: object) -> Put | Delete | Keep:
    if not isinstance(fields, dict) or not isinstance(op := fields.get("op"), str) or op not in _OPERATIONS:
        raise InvalidArgument(f'an operation must be an object whose "op" is one of {", ".join(_OPERATIONS)}')
    write_class, required, options = _OPERATIONS[op]
    _check_fields(fields, ["op", *required, *[f"{name}_base64" for name in required], *options])
    arguments = {name: _parse_option(name, fields[name]) for name in options if name in fields}
    if op == "check" and "if_revision" not in arguments and not arguments.get("if_absent"):
        raise InvalidArgument('a check needs if_revision or "if_absent": true')
    if op == "keep" and "ttl_seconds" not in arguments:
        raise InvalidArgument("a keep needs ttl_seconds")
    return write_class(*[_parse_bytes(name, fields) for name in required], **arguments)


def _parse_option(name: str, value: Any) -> Any:
    schema = _OPTIONS[name].schema
    if type(value) not in _TYPES[schema["type"]] or not schema.get("minimum", 0) <= value <= schema.get("maximum", 1):
        raise InvalidArgument(f"{name} must be {_OPTIONS[name].expected}")
    return value


def _parse_bytes(name: str, fields: dict[str, Any]) -> bytes:
    given = [each for each in (name, f"{name}_base64") if each in fields]
    if len(given) != 1:
        raise InvalidArgument(f"give exactly one of {name} and {name}_base64")
    text = fields[given[0]]
    if not isinstance(text, str):
        raise InvalidArgument(f"{given[0]} must be a string")
    try:
        return text.encode() if name in fields else base64.b64decode(text, validate=True)
    except ValueError:
        expected = f"valid Unicode; use {name}_base64 for binary data" if name in fields else "standard, padded base64"
        raise InvalidArgument(f"{given[0]} must be {expected}") from None


def batch_schema() -> dict[str, Any]:
    """The JSON Schema of the body, for the OpenAPI document."""
    variants = []
    for op, (_, required, options) in _OPERATIONS.items():
        properties: dict[str, Any] = {"op": {"type": "string", "enum": [op]}}
        for name in required:
            properties[name] = {"type": "string", "description": f"Give either this or `{name}_base64`."}
            properties[f"{name}_base64"] = {"type": "string", "contentEncoding": "base64"}
        properties |= {name: _OPTIONS[name].schema for name in options}
        variants.append({"title": op, **_closed_object(properties, ["op", "ttl_seconds"] if op == "keep" else ["op"])})
    operations = {"type": "array", "minItems": 1, "maxItems": CLIENT_OPERATIONS_MAX, "items": {"oneOf": variants}}
    example = {"operations": [{"op": "put", "key": "a", "value": "1"}, {"op": "delete", "key": "b"}]}
    return {**_closed_object({"operations": operations}, ["operations"]), "examples": [example]}


def _closed_object(properties: dict[str, Any], required: list[str]) -> dict[str, Any]:
    return {"type": "object", "required": required, "properties": properties, "additionalProperties": False}
