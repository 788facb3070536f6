"""The OpenAPI document describes the real responses, as strictly as a generated client reads them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from shardraft.gateway.routes import ROUTES
from tests.gateway.calling import Caller

TYPES = {"object": dict, "array": list, "string": str, "integer": int, "number": float | int, "boolean": bool}
BATCH = json.dumps({"operations": [{"op": "put", "key": "described/b", "value": "1"}]})
REQUESTS = [
    ("PUT", "/v1/kv/{key}", "ttl=600", b"1", 200),
    ("PUT", "/v1/kv/{key}", "if_absent", b"1", 412),
    ("POST", "/v1/add/{key}", f"by={2**40}", None, 200),
    ("POST", "/v1/keep/{key}", "ttl=600", None, 200),
    ("POST", "/v1/batch", "", BATCH, 200),
    ("GET", "/v1/kv", "prefix=described/", None, 200),
    ("GET", "/v1/kv", "prefix=described/", b"unexpected", 415),
    ("GET", "/v1/children", "prefix=described/", None, 200),
    ("GET", "/v1/count", "prefix=described/", None, 200),
    ("DELETE", "/v1/kv/{key}", "", None, 200),
    ("DELETE", "/v1/kv/{key}", "", None, 200),
    ("GET", "/v1/kv/{key}", "", None, 404),
    ("POST", "/v1/keep/{key}", "ttl=600", None, 404),
    ("GET", "/v1/locks/{name}", "", None, 404),
    ("POST", "/v1/locks/{name}", "ttl=600", None, 200),
    ("POST", "/v1/locks/{name}", "", None, 409),
    ("GET", "/v1/locks/{name}", "", None, 200),
    ("PUT", "/v1/locks/{name}", f"ttl=1&fencing={2**62}", None, 409),
    ("DELETE", "/v1/locks/{name}", f"fencing={2**62}", None, 409),
    ("GET", "/v1/watch", "token=nonsense", None, 400),
    ("GET", "/v1/status", "", None, 200),
    ("GET", "/v1/tree", "", None, 200),
    ("GET", "/v1/health", "", None, 200),
    ("GET", "/v1/health", "can_stop=1", None, 200),
]


@pytest.fixture(scope="module")
def document(call: Caller) -> Any:
    return call("GET", "/openapi.json").json


def resolved(document: Any, part: Any) -> Any:
    if "$ref" not in part:
        return part
    kind, name = part["$ref"].split("/")[-2:]
    return document["components"][kind][name]


def check(document: Any, schema: Any, value: Any, where: str) -> None:
    """Unlike JSON Schema, and like a generated Go client, refuse a field unless the schema allows it."""
    schema = resolved(document, schema)
    kind, *nullable = schema["type"] if isinstance(schema["type"], list) else [schema["type"]]
    if value is None:
        assert nullable == ["null"], where
        return
    assert isinstance(value, TYPES[kind]), where
    assert value in schema.get("enum", [value]), where
    if kind == "integer":
        assert -(2**63) <= value < 2**63, where
    elif kind == "array":
        for item in value:
            check(document, schema["items"], item, f"{where}[]")
    elif kind == "object":
        assert set(schema.get("required", ())) <= set(value), where
        for name, member in value.items():
            described = schema.get("properties", {}).get(name, schema.get("additionalProperties"))
            assert described, f"{where}.{name}"
            if described is not True:
                check(document, described, member, f"{where}.{name}")


def objects_in(part: Any) -> Iterator[dict[str, Any]]:
    if isinstance(part, dict):
        yield part
    if isinstance(part, dict | list):
        for member in part.values() if isinstance(part, dict) else part:
            yield from objects_in(member)


def test_every_json_response_fits_its_schema(call: Caller, document: Any) -> None:
    for method, path, query, body, status in REQUESTS:
        url = path.format(key="described/a", name="described")
        response = call(method, f"{url}?{query}", body, content_type="application/json")
        assert response.status == status, (method, path, response.body)
        described = resolved(document, document["paths"][path][method.lower()]["responses"][str(status)])
        check(document, described["content"][response.headers["content-type"]]["schema"], response.json, path)
        assert all(name in response.headers for name in described["headers"] if name != "Shardraft-Age"), path
    assert {request[:2] for request in REQUESTS} >= {
        (route.method, route.path) for route in ROUTES if route.path.startswith("/v1/") and route.response != "Events"
    }


def test_every_number_has_64_bits(document: Any) -> None:
    for kind, expected in (("integer", "int64"), ("number", "double")):
        schemas = [each for each in objects_in(document) if each.get("type") in (kind, [kind, "null"])]
        assert {each.get("format") for each in schemas} == {expected}


def test_a_compacted_token_is_described_as_an_event(document: Any) -> None:
    """tests/gateway/test_following.py shows that the gateway sends it as one."""
    for path in ("/v1/watch", "/v1/watch/{key}"):
        responses = document["paths"][path]["get"]["responses"]
        assert "410" not in responses
        assert "`compacted`" in resolved(document, responses["200"])["description"]
