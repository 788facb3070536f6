"""The gateway either honours every header and the body of a request, or rejects the request."""

import base64
import hashlib
import json

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from tests.eventually import eventually
from tests.gateway.calling import served
from tests.gateway.test_streams import next_event


@pytest.mark.parametrize(
    ("method", "route", "header", "value"),
    [
        ("PUT", "kv/untouched", "Content-Range", "bytes 6-9/10"),
        ("PUT", "kv/untouched", "Content-Digest", "sha-256=:AAAA:"),
        ("PUT", "kv/untouched", "Content-Digest", "crc32c=:AAAA:"),
        ("DELETE", "kv/untouched", "If-Unmodified-Since", "Sat, 01 Jan 2000 00:00:00 GMT"),
        ("POST", "add/untouched", "If-Match", '"9999"'),
        ("POST", "add/untouched", "Idempotency-Key", "a"),
        ("POST", "keep/untouched?ttl=0.001", "If-None-Match", "*"),
        ("POST", "locks/untouched", "If-Match", "*"),
        ("GET", "kv/untouched", "If-Modified-Since", "Fri, 01 Jan 2100 00:00:00 GMT"),
        ("GET", "kv/untouched", "If-Modified-Since", "yesterday"),
        ("GET", "kv/untouched", "Range", "bytes=0-1,4-5"),
        ("GET", "kv?prefix=untouched", "Range", "bytes=5-"),
        ("GET", "kv?prefix=untouched", "If-None-Match", "*"),
    ],
)
def test_a_header_that_cannot_be_honoured_is_refused(call, method, route, header, value):
    digest = base64.b64encode(hashlib.sha256(b"1").digest()).decode()
    assert call("PUT", "/v1/kv/untouched", b"1", content_digest=f"sha-256=:{digest}:").status == 200
    assert header in call(method, f"/v1/{route}", **{header: value}).problem(400)["detail"]
    assert call("GET", "/v1/kv/untouched").body == b"1"


def test_a_chunked_body_is_refused_unless_empty_or_a_value(call):
    for route in ("add", "locks"):
        assert call("POST", f"/v1/{route}/chunked", iter([b'{"by": 5}'])).problem(415)["code"] == "unexpected_body"
        assert call("POST", f"/v1/{route}/chunked", iter([])).status == 200
    assert call("GET", "/v1/kv/chunked").body == b"1"
    assert call("PUT", "/v1/kv/chunked", iter([b"a", b"b"])).status == 200
    assert call("GET", "/v1/kv/chunked").body == b"ab"


def test_if_match_star_requires_an_existing_key(call):
    fencing = call("POST", "/v1/locks/star?ttl=600").json["fencing"]
    assert call("POST", "/v1/keep/{star}?ttl=9", if_match="*").status == 412
    for path in ("/v1/kv/{star}", f"/v1/kv/{{star}}?lock=star&fencing={fencing}"):
        for method in ("PUT", "DELETE"):
            assert call(method, path, if_match="*").problem(412)["found_revision"] == 0
        call("PUT", path, b"x" * 100_000)
        written = call("PUT", path, b"new", if_match="*")
        read = call("GET", "/v1/kv/{star}", if_match="*")
        assert (read.body, read.headers["etag"]) == (b"new", written.headers["etag"])
        assert call("DELETE", path, if_match="*").json["deleted"]
        assert call("DELETE", path).json == {"deleted": False, "revision": None}


def test_if_match_star_leaves_no_ttl_behind(call):
    for key, size in (("small", 1), ("large", 100_000)):
        call("PUT", f"/v1/kv/{{stays}}{key}?ttl=600", b"x" * size)
        assert call("PUT", f"/v1/kv/{{stays}}{key}", b"new", if_match="*").status == 200
    call("PUT", "/v1/kv/{stays}clock?ttl=1.1", b"")
    eventually(lambda: call("GET", "/v1/kv/{stays}clock").status == 404)
    assert [item.get("ttl_seconds") for item in call("GET", "/v1/kv?prefix={stays}").json["items"]] == [None, None]


def test_heartbeats_can_be_named_events_with_data(cluster):
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(heartbeat_ms=20), takes_plain=True)
    with served(gateway) as call, call.open("GET", "/v1/watch/idle?heartbeat=event") as stream:
        _, heartbeat = next_event(stream), next_event(stream)
    assert (heartbeat["event"], bool(heartbeat["id"])) == ("heartbeat", True)
    assert heartbeat["age_seconds"] > 0


def test_the_default_heartbeat_has_its_age_in_a_comment_and_no_data(cluster):
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(heartbeat_ms=20), takes_plain=True)
    with served(gateway) as call, call.open("GET", "/v1/watch/idle") as stream:
        next_event(stream)
        identity, comment = iter(stream.readline, b"\n")
    assert (comment[:2], identity[:4]) == (b": ", b"id: ")
    assert json.loads(comment[2:])["age_seconds"] > 0


def test_a_range_returns_that_part_of_the_value(call):
    etag = call("PUT", "/v1/kv/digits", b"0123456789").headers["etag"]
    for wanted, body in {"2-4": b"234", "7-": b"789", "-2": b"89", "8-99": b"89", "-99": b"0123456789"}.items():
        part = call("GET", "/v1/kv/digits", range=f"bytes={wanted}", if_range=etag)
        assert (part.status, part.body) == (206, body)
        assert part.headers["content-range"] == f"bytes {body[0]:c}-{body[-1]:c}/10"
    for wanted in ("10-", "5-2", "-0"):
        refused = call("GET", "/v1/kv/digits", range=f"bytes={wanted}")
        assert (refused.status, refused.headers["content-range"]) == (416, "bytes */10")
    call("PUT", "/v1/kv/digits", b"changed")
    assert call("GET", "/v1/kv/digits", range="bytes=2-", if_range=etag).body == b"changed"
    call("PUT", "/v1/kv/digits", b"")
    assert call("GET", "/v1/kv/digits", range="bytes=0-").status == 200


def test_the_headers_of_browsers_and_caches_are_accepted(call):
    etag, date = call("PUT", "/v1/kv/cached", b"1").headers["etag"], "Fri, 01 Jan 2100 00:00:00 GMT"
    assert call("GET", "/v1/kv/cached", if_none_match=etag, if_modified_since=date).status == 304
    assert call("GET", "/v1/kv?prefix=cached", range="bytes=0-").status == 200
    for path in ("/v1/kv/cached", "/v1/kv?prefix=cached"):
        assert call("GET", path, if_none_match='"0"', if_modified_since=date).status == 200
        assert call("GET", path, if_modified_since="Thu, 01 Jan 1970 00:00:00 GMT").status == 200
        assert call("GET", path, range="bytes=5-", if_range=date).status == 200
