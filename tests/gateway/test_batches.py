"""POST /v1/batch."""

import json

import pytest

from shardraft.config import CLIENT_OPERATIONS_MAX
from shardraft.errors import InvalidArgument, TooLarge
from shardraft.gateway.batches import BODY_BYTES_MAX, BODY_DEPTH_MAX, BODY_PARTS_MAX, parse_batch
from tests.gateway.calling import head

JSON = "application/json"


def put(key, value="1", **options):
    return {"op": "put", "key": key, "value": value, **options}


def batch(call, *operations, query="", **headers):
    body = json.dumps({"operations": operations})
    return call("POST", f"/v1/batch{query}", body, **{"content_type": JSON, **headers})


def test_a_batch_applies_entirely_or_names_the_failed_condition(call):
    keys = [f"batch/{number}" for number in range(8)]
    revisions = batch(call, *[put(key, if_absent=True) for key in keys]).json["revisions"]
    operations = [
        {"op": "delete", "key": keys[0], "if_revision": revisions[0]},
        {"op": "keep", "key": keys[1], "ttl_seconds": 500},
        *[put(key, "é", ttl_seconds=500.5) for key in keys[2:7]],
    ]
    conflict = batch(call, *operations, {"op": "check", "key": keys[7], "if_absent": True}).problem(412)
    assert (conflict["key"], conflict["found_revision"]) == (keys[7], revisions[7])
    assert [each["revision"] for each in call("GET", "/v1/kv?prefix=batch/").json["items"]] == revisions
    done = batch(call, *operations, {"op": "check", "key": keys[7], "if_revision": revisions[7]})
    items = call("GET", f"/v1/kv?prefix=batch/&at_least={done.headers['shardraft-token']}").json["items"]
    assert [(each["value"], "ttl_seconds" in each) for each in items] == [("1", True), *[("é", True)] * 5, ("1", False)]
    assert [each["revision"] for each in items[1:]] == done.json["revisions"][2:]


def test_binary_keys_and_values(call):
    binary = {"op": "put", "key_base64": "/wAB", "value_base64": "/gA=", "if_revision": 0}
    assert batch(call, binary).status == 200
    assert call("GET", "/v1/kv/%FF%00%01").body == b"\xfe\0"
    assert batch(call, binary).problem(412)["key_base64"] == "/wAB"


def test_a_lock_guards_a_batch(call):
    fencing = call("POST", "/v1/locks/batcher?ttl=500").json["fencing"]
    query, writes = f"?lock=batcher&fencing={fencing}", [put(f"guarded/{number}") for number in range(8)]
    assert len(batch(call, *writes, query=query).json["revisions"]) == len(writes)
    for write in writes:
        deleted = [call("DELETE", f"/v1/kv/{write['key']}{query}").json["deleted"] for _ in range(2)]
        assert deleted == [True, False]
    batch(call, *writes, query="?lock=batcher").problem(400)
    call("DELETE", f"/v1/locks/batcher?fencing={fencing}")
    assert batch(call, *writes, query=query).problem(409)["code"] == "lease_lost"


@pytest.mark.parametrize(
    ("operation", "detail"),
    [
        (put("k", if_revison=3), "operations[1]: unknown field 'if_revison'"),
        *[(put("k", if_revision=bad), "if_revision must be") for bad in (None, "3", True, 1.5, -1, 2**64)],
        *[(put("k", ttl_seconds=bad), "ttl_seconds must be") for bad in (0, float("nan"), 10**400)],
        (put("k", if_absent="false"), "true or false"),
        (put("k", if_absent=True, if_revision=3), "if_absent"),
        (put("k", keep_ttl=True, ttl_seconds=3), "contradict"),
        (put("k", 5), "value must be a string"),
        (put("k", "\ud800"), "use value_base64"),
        (put("k", value_base64="AA=="), "exactly one"),
        (put(""), "key"),
        ({"op": "put", "key": "k"}, "exactly one"),
        ({"op": "delete", "key_base64": "-_-_"}, "base64"),
        ({"op": "delete", "key": "k", "value": "1"}, "unknown field 'value'"),
        ({"op": "check", "key": "k", "if_absent": False}, "a check needs"),
        ({"op": "keep", "key": "k"}, "a keep needs"),
        *[(bad, '"op" is one of') for bad in ({"op": "get"}, {"op": []}, "put")],
    ],
)
def test_an_invalid_operation_fails_the_batch(call, operation, detail):
    assert detail in batch(call, put("in-an-invalid-batch"), operation).problem(400)["detail"]
    assert call("GET", "/v1/kv/in-an-invalid-batch").status == 404


def test_the_body_and_its_headers_are_checked(call):
    valid = json.dumps({"operations": [put("batched")]})
    twice, extra = valid.replace('"op"', '"key": "a", "op"'), valid[:-1] + ', "if": 1}'
    for body in ("", "[]", '{"operations": []}', "[" * 100_000, "9" * 5000, b"\xff", valid * 2, twice, extra):
        call("POST", "/v1/batch", body, content_type=JSON).problem(400)
    for kind in ("", "text/plain", "application/x-www-form-urlencoded", f"{JSON}; charset=latin-1"):
        assert JSON in call("POST", "/v1/batch", valid, content_type=kind).problem(415)["detail"]
    for header in ("if_match", "idempotency_key", "content_md5"):
        batch(call, put("batched"), **{header: "1"}).problem(400)
    batch(call, put("batched"), query="?if_absent=true").problem(400)
    assert call("GET", "/v1/kv/batched").status == 404
    assert call("POST", "/v1/batch", valid.encode("utf-8-sig"), content_type=f"{JSON}; charset=UTF-8").status == 200


@pytest.mark.parametrize(
    ("element", "count", "error"),
    [
        ("[" * BODY_DEPTH_MAX + "]" * BODY_DEPTH_MAX, 1, InvalidArgument),
        ("{}", 2 * CLIENT_OPERATIONS_MAX, TooLarge),
        ("0", 2 * BODY_PARTS_MAX, TooLarge),
        ('""', BODY_PARTS_MAX, TooLarge),
    ],
)
def test_too_many_elements_or_levels_are_refused_before_parsing(monkeypatch, element, count, error):
    monkeypatch.setattr(json, "loads", None)
    with pytest.raises(error):
        parse_batch(f'{{"operations": [{",".join([element] * count)}]}}'.encode())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_brackets_and_quotes_in_a_string_are_not_elements(encoding):
    value = '[{,"\\' * BODY_PARTS_MAX
    full = put("a", if_revision=1, if_absent=False, ttl_seconds=1, keep_ttl=False)
    body = json.dumps({"operations": [put("a", value), *[full] * (CLIENT_OPERATIONS_MAX - 1)]})
    assert parse_batch(body.encode(encoding))[0].value == value.encode()


def test_a_number_with_too_many_digits_is_refused_without_advice_about_python():
    with pytest.raises(InvalidArgument, match=r"^the body has a number with too many digits$"):
        parse_batch(b'{"operations": [{"op": "delete", "key": "a", "if_revision": %s}]}' % (b"1" * 5000))


def test_an_oversized_batch_is_rejected(call):
    checks = [{"op": "check", "key": f"none/{n}", "if_absent": True} for n in range(CLIENT_OPERATIONS_MAX + 1)]
    assert batch(call, *checks[1:]).status == 200
    batch(call, *checks).problem(413)
    batch(call, *[put(f"big/{number}", "x" * 900_000) for number in range(5)]).problem(413)
    call.raw(head("POST", "/v1/batch", f"Content-Type: {JSON}", f"Content-Length: {BODY_BYTES_MAX + 1}")).problem(413)
