"""Reading and writing keys over HTTP, and the admission checks."""

from __future__ import annotations

import base64

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.routes import ROUTES, Access
from shardraft.testing import BlockingCluster
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response, served


def test_a_key_is_put_read_and_deleted(call: Caller) -> None:
    revision = call("PUT", "/v1/kv/a/b", b"<b>", content_type="application/x-www-form-urlencoded").json["revision"]
    read = call("GET", "/v1/kv/a%2Fb")
    assert (read.status, read.body, read.headers["etag"]) == (200, b"<b>", f'"{revision}"')
    assert (read.headers["shardraft-revision"], read.headers["shardraft-tier"]) == (str(revision), "0")
    assert read.headers["content-type"] == "application/octet-stream"
    assert read.headers["x-content-type-options"] == "nosniff"
    assert call("HEAD", "/v1/kv/a/b").headers["content-length"] == "3"
    assert call("DELETE", "/v1/kv/a/b").json["deleted"] is True
    assert call("DELETE", "/v1/kv/a/b").json == {"deleted": False, "revision": None}
    assert call("GET", "/v1/kv/a/b").problem(404)["code"] == "not_found"


@pytest.mark.slow
def test_every_byte_value_in_a_key_round_trips(call: Caller) -> None:
    for byte in range(256):
        assert call("PUT", f"/v1/kv/byte%{byte:02X}", bytes([byte])).status == 200
    for byte in range(256):
        assert call("GET", f"/v1/kv?key=byte%{byte:02x}").body == bytes([byte])
    pages = [call("GET", "/v1/kv?prefix=byte&limit=100").json]
    while pages[-1]["cursor"]:
        pages.append(call("GET", f"/v1/kv/?prefix=byte&limit=100&keys_only&cursor={pages[-1]['cursor']}").json)
    items = [item for page in pages for item in page["items"]]
    keys = [item["key"].encode() if "key" in item else base64.b64decode(item["key_base64"]) for item in items]
    assert keys == [b"byte%c" % byte for byte in range(256)]
    assert (len(pages), items[65]["value"], "value" in items[100]) == (3, "A", False)


def test_a_range_is_listed_in_reverse_and_counted(call: Caller) -> None:
    for name in "abcde":
        call("PUT", f"/v1/kv/rank/{name}", b"1")
    query = "prefix=rank/&start=rank/b&end=rank/e"
    first = call("GET", f"/v1/kv?{query}&reverse&limit=2").json
    second = call("GET", f"/v1/kv?{query}&reverse&cursor={first['cursor']}").json
    assert [item["key"] for item in first["items"] + second["items"]] == ["rank/d", "rank/c", "rank/b"]
    assert call("GET", f"/v1/kv?{query}&cursor={first['cursor']}").status == 400
    assert call("GET", f"/v1/count?{query}").json == {"count": 3}
    assert call("GET", "/v1/count?prefix=rank/&max_age=0").json == {"count": 5}


def test_listings_above_the_limit_wait_for_a_slot(cluster: BlockingCluster) -> None:
    with served(Gateway(cluster.endpoints, limits=GatewayLimits(listings_max=1), takes_plain=True)) as call:
        assert call("GET", "/v1/kv?cursor=x").status == 400
        for connection in [call.connect(head("GET", "/v1/kv?prefix=none")) for _ in range(5)]:
            with connection:
                assert read_response(connection).json == {"items": [], "cursor": None}


def test_a_learner_answers_every_policy_at_its_own_tier(cluster: BlockingCluster, call: Caller) -> None:
    for node in call("GET", "/v1/tree").json["nodes"]:
        value = b"%d" % node["id"]
        with served(Gateway(cluster.endpoints, near=cluster.endpoint_of(node["id"]), takes_plain=True)) as near:
            token = near("PUT", "/v1/kv/tiers", value).headers["shardraft-token"]
            for query in ("", f"at_least={token}", "max_age=30", "policy=stale", f"max_age=9&at_least={token}"):
                # The router skips a learner that replies slowly, which can happen on a busy machine, so retry.
                def is_own(query: str = query, tier: int = node["tier"], value: bytes = value) -> bool:
                    read = near("GET", f"/v1/kv/tiers?{query}")
                    assert read.body == value
                    return read.headers["shardraft-tier"] == str(tier) and "shardraft-age" in read.headers

                eventually(is_own)
            assert float(near("GET", "/v1/kv?prefix=tiers&max_age=30").headers["shardraft-age"]) > 0


def test_a_key_expires_after_the_ttl_that_keep_sets(call: Caller) -> None:
    call("PUT", "/v1/kv/brief?ttl=1000", b"v")
    assert 900 < call("GET", "/v1/kv?prefix=brief").json["items"][0]["ttl_seconds"] < 1001
    assert call("POST", "/v1/keep/brief?ttl=1&if_revision=999999").status == 412
    assert call("POST", "/v1/keep/brief?ttl=0.01").status == 200
    eventually(lambda: call("GET", "/v1/kv/brief").status == 404)
    assert call("POST", "/v1/keep/brief?ttl=5").status == 404


def test_add_updates_a_counter_and_rejects_forms_and_bodies(call: Caller) -> None:
    assert call("POST", "/v1/add/hits").json == {"value": 1}
    for kind in ("application/x-www-form-urlencoded", "multipart/form-data; boundary=x", "Text/Plain"):
        for old_browser in ({"accept": "text/html,*/*"}, {"referer": "https://other.example/"}):
            assert call("POST", "/v1/add/hits", content_type=kind, **old_browser).problem(415)["code"] == "form"
        for browser in ({"origin": "https://other.example"}, {"origin": "null"}, {"sec_fetch_site": "cross-site"}):
            assert call("POST", "/v1/add/hits", content_type=kind, **browser).status == 403
        assert call("POST", "/v1/add/hits", b"by=5", content_type=kind).status == 415
    assert call("POST", "/v1/add/hits", b'{"by": 5}', content_type="application/json").status == 415
    assert call("POST", "/v1/add/hits?by=-3").json == {"value": -2}


@pytest.mark.parametrize("value", [b"", bytes(range(256)) * 4096], ids=["empty", "largest"])
def test_a_key_that_clients_rewrite_in_paths_can_be_given_in_the_query(call: Caller, value: bytes) -> None:
    assert call("PUT", "/v1/kv/?key=..", value).status == 200
    assert call("GET", "/v1/kv/%2E%2E").body == value


def test_conditions_work_in_the_query_and_in_headers(call: Caller) -> None:
    first = call("PUT", "/v1/kv/cas?if_absent", b"1")
    for refused in (
        call("PUT", "/v1/kv/cas?if_absent=true", b"2"),
        call("PUT", "/v1/kv/cas", b"2", if_none_match="*"),
        call("PUT", "/v1/kv/cas?if_revision=999999", b"2"),
        call("DELETE", "/v1/kv/cas", if_match='"999999"'),
        call("GET", "/v1/kv/cas", if_match='"999999"'),
    ):
        assert refused.problem(412).items() >= {"found_revision": first.json["revision"], "applied": "no"}.items()
    assert call("GET", "/v1/kv/cas", if_none_match=f'"0", W/{first.headers["etag"]}').status == 304
    assert call("PUT", "/v1/kv/cas", b"3", if_match=first.headers["etag"]).status == 200
    assert call("GET", "/v1/kv/cas", if_none_match=first.headers["etag"]).body == b"3"


@pytest.mark.parametrize(
    ("path", "status", "said"),
    [
        ("/v1/kv/bad?if-revision=1", 400, "did you mean if_revision?"),
        ("/v1/kv/bad?if_revision=", 400, "a whole number"),
        ("/v1/kv/bad?if_revision=-1", 400, "from 0 to"),
        ("/v1/kv/bad?if_revision=1&if_revision=2", 400, "twice"),
        ("/v1/kv/bad?if_revision=1&if_absent", 412, "contradict"),
        ("/v1/kv/bad?timeout=nan", 400, "seconds"),
        ("/v1/kv/100%", 400, "%25"),
        ("/v1/kv/", 400, "names no key"),
        pytest.param("/v1/kv/" + "k" * 481, 400, "480", id="long"),
        ("/v2/keys/bad", 404, "/v1/kv/"),
        ("/v1/status", 405, "GET"),
    ],
)
def test_a_bad_request_gets_an_error_that_names_the_problem(call: Caller, path: str, status: int, said: str) -> None:
    assert said in call("PUT", path, b"v").problem(status)["detail"]
    assert call("GET", "/v1/kv/bad").status == 404


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "rebound.example"},
        {"host": "127.0.0.1.rebound.example", "origin": "http://127.0.0.1.rebound.example"},
        {"origin": "https://other.example"},
        {"origin": "http://127.0.0.1:1"},
        {"origin": "null"},
        {"sec_fetch_site": "cross-site"},
        {"sec_fetch_site": "same-site"},
    ],
)
def test_a_cross_site_request_can_reach_only_the_probes(call: Caller, headers: dict[str, str]) -> None:
    for route in ROUTES:
        query = "&".join(f"{each.name}=5" for each in route.parameters if each.is_required)
        answer = call(route.method, f"{route.path}?{query}".replace("{", "").replace("}", ""), **headers)
        assert answer.status == (200 if route.access is Access.PROBE else 403), route.path
        assert "access-control-allow-origin" not in answer.headers


@pytest.mark.parametrize("host", ["localhost:7480", "[::1]:7480", "127.0.0.1", "store.EXAMPLE.:8080"])
def test_addresses_and_allowed_names_are_accepted_as_host(call: Caller, host: str) -> None:
    assert call("PUT", "/v1/kv/own", host=host, origin=f"http://{host}", sec_fetch_site="same-origin").status == 200


def test_only_probes_need_no_host_header(call: Caller) -> None:
    assert "Host" in call.raw(b"GET /v1/kv/k HTTP/1.0\r\n\r\n").problem(400)["detail"]
    assert call.raw(b"GET /healthz HTTP/1.0\r\n\r\n").status == 200


def test_exactly_the_get_routes_are_read_only() -> None:
    assert all((route.method == "GET") == (route.access in (Access.READ, Access.PROBE)) for route in ROUTES)


def test_an_empty_post_with_the_headers_of_axios_is_accepted(call: Caller) -> None:
    headers = {"content_type": "application/x-www-form-urlencoded", "accept": "application/json, text/plain, */*"}
    for path in ("/v1/add/axios", "/v1/keep/axios?ttl=60"):
        assert call("POST", path, **headers).status == 200


def test_children_are_listed_a_page_at_a_time(call: Caller) -> None:
    for key in ("a", "b:1", "b:2", "%FF"):
        call("PUT", f"/v1/kv/level:{key}", b"")
    path = "/v1/children?prefix=level:&separator=:"
    first = call("GET", f"{path}&limit=2").json
    assert first["items"] == [{"key": "level:a"}, {"key": "level:b:"}]
    last = call("GET", f"{path}&limit=1&cursor={first['cursor']}").json
    assert last == {"items": [{"key_base64": "bGV2ZWw6/w=="}], "cursor": None}
    assert "other keys" in call("GET", f"/v1/children?prefix=x&cursor={first['cursor']}").problem(400)["detail"]
    assert "limit" in call("GET", f"{path}&limit=10001").problem(400)["detail"]
