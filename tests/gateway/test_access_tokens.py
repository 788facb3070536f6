"""A gateway with a token file checks every request against the caller's grants."""

import json
import re
import zlib
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest

from shardraft.gateway import Gateway, app, authentication
from shardraft.gateway.routes import ROUTES, UI_ROUTES, find_route
from tests.eventually import eventually
from tests.gateway.access import add_token, basic, bearer, revoke, save, tokens_in
from tests.gateway.calling import served
from tests.gateway.test_streams import next_event

PUBLIC = {"GET /healthz": "/healthz", "GET /readyz": "/readyz"}
WITHOUT_KEYS = {
    **{f"GET {path}": path for path in ("/", "/openapi.json", "/metrics", "/v1/tree", "/v1/status", "/v1/health")},
    **{f"GET {path}": path for path in ("/ui", "/ui/", "/ui/api/cluster")},
    "GET /ui/static/{file}": "/ui/static/main.js",
}
WITH_KEYS = {
    "GET /v1/kv/{key}": "/v1/kv/mine/absent",
    "PUT /v1/kv/{key}": "/v1/kv/mine/put",
    "DELETE /v1/kv/{key}": "/v1/kv/mine/absent",
    "GET /v1/kv": "/v1/kv?prefix=mine/",
    "GET /v1/children": "/v1/children?prefix=mine/",
    "GET /v1/count": "/v1/count?prefix=mine/",
    "POST /v1/keep/{key}": "/v1/keep/mine/absent?ttl=9",
    "POST /v1/add/{key}": "/v1/add/mine/counter",
    "POST /v1/batch": "/v1/batch",
    "GET /v1/watch/{key}": "/v1/watch/mine/a",
    "GET /v1/watch": "/v1/watch?prefix=mine/",
    "POST /v1/locks/{name}": "/v1/locks/mine/taken?ttl=1",
    "PUT /v1/locks/{name}": "/v1/locks/mine/free?fencing=1&ttl=9",
    "DELETE /v1/locks/{name}": "/v1/locks/mine/free?fencing=1",
    "GET /v1/locks/{name}": "/v1/locks/mine/free",
    "GET /ui/api/locks": "/ui/api/locks?prefix=mine/",
}


@pytest.fixture(scope="module")
def shared_file(tmp_path_factory):
    return tmp_path_factory.mktemp("tokens") / "tokens.json"


@pytest.fixture
def file(shared_file):
    save(shared_file, [])
    return shared_file


@pytest.fixture(scope="module")
def guarded(cluster, shared_file):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(authentication, "RELOAD_SECONDS", 0)
        patch.setattr(app, "TOKEN_CHECK_SECONDS", 0.02)
        with served(Gateway(cluster.endpoints, tokens=shared_file, takes_plain=True)) as caller:
            yield caller


def batch(*operations):
    return {"body": json.dumps({"operations": operations}), "Content_Type": "application/json"}


@pytest.mark.sweep
@pytest.mark.parametrize("route", [*ROUTES, *UI_ROUTES], ids=lambda route: f"{route.method} {route.path}")
def test_every_route_checks_the_access_token(guarded, file, route):
    name = f"{route.method} {route.path}"
    url = (PUBLIC | WITHOUT_KEYS | WITH_KEYS).get(name)
    assert url, f"decide who may use {name}, and add it to a table in this file"
    assert find_route(route.method, *url.encode().partition(b"?")[::2])[0] is route
    body = batch({"op": "delete", "key": "mine/absent"}) if url == "/v1/batch" else {}
    owner, is_read = add_token(file, "owner", "read:shared/", "write:mine/"), route.method == "GET"
    refusals = [
        ({}, 401),
        (bearer(owner[:-1]), 401),
        (bearer(tokens_in(file)[0].sha256), 401),
        (bearer(add_token(file, "expired", "admin", days=-1)), 401),
        (bearer(add_token(file, "other", "admin:other/", "admin:mine/deeper/")), 403 if name in WITH_KEYS else None),
        (bearer(add_token(file, "reader", "read:mine/", "write:other/")), None if is_read else 403),
        (basic(owner), None if is_read else 401),
        (bearer(owner), None),
    ]
    for method in ("GET", "HEAD") if is_read else (route.method,):
        for headers, refusal in refusals:
            with guarded.open(method, url, **body, **headers) as response:
                assert response.status in ((refusal,) if refusal and name not in PUBLIC else (200, 307, 404, 409))
                challenges = [each.split()[0] for each in response.headers.get_all("www-authenticate", [])]
                assert challenges == ([] if response.status != 401 else ["Basic", "Bearer"] if is_read else ["Bearer"])


def test_only_a_well_formed_header_authenticates(guarded, call, file):
    secret = add_token(file, "all", "read")
    for header in ("", "Bearer", secret, f"Token {secret}", f"Basic {secret}", "Basic \xff", f"Bearer {secret}, x"):
        guarded("GET", "/", Authorization=header).problem(401)
        assert call("GET", "/", Authorization=header).status == 200, "a gateway without a token file ignores it"
    for url in ("/nowhere", f"/v1/kv?access_token={secret}", "/healthz/../v1/kv"):
        guarded("GET", url).problem(401)
    assert guarded("GET", "/", Authorization=f"bearer  {secret}").status == 200
    guarded("GET", "/v1/kv", Sec_Fetch_Site="cross-site", **basic(secret)).problem(403)


def test_each_key_of_a_batch_and_its_guard_needs_a_grant(guarded, call, file):
    own = bearer(add_token(file, "own", "write:mine/", "write:also/", "read:shared/"))
    put = {"op": "put", "key": "mine/batched", "value": "1"}
    for refused in (
        put | {"key": "shared/a"},
        {"op": "delete", "key": "shared/a"},
        {"op": "keep", "key": "shared/a", "ttl_seconds": 1},
        {"op": "check", "key": "theirs/a", "if_absent": True},
    ):
        guarded("POST", "/v1/batch", **batch(put, refused), **own).problem(403)
    for method, path in (("POST", "/v1/batch"), ("PUT", "/v1/kv/mine/batched")):
        guarded(method, f"{path}?lock=shared/lock&fencing=1", **batch(put), **own).problem(403)
    call("GET", "/v1/kv/mine/batched").problem(404)
    revision = call("PUT", "/v1/kv/shared/checked?ttl=600", b"").json["revision"]
    check = {"op": "check", "key": "shared/checked", "if_revision": revision}
    assert guarded("POST", "/v1/batch", **batch(put, put | {"key": "also/a"}, check), **own).status == 200
    (item,) = call("GET", "/v1/kv?prefix=shared/checked").json["items"]
    assert (item["revision"], "ttl_seconds" in item) == (revision, True)


@pytest.mark.parametrize("name", [".locks/mine/a", ".locks/%7Bmine/a%7D"])
def test_a_lock_that_is_named_like_the_key_of_a_granted_lock_is_refused(guarded, file, name):
    own = bearer(add_token(file, "own", "write:mine/"))
    guarded("POST", f"/v1/locks/{name}?ttl=1", **own).problem(403)
    guarded("PUT", f"/v1/kv/mine/a?lock={name}&fencing=1", b"", **own).problem(403)


def test_no_parameter_reaches_beyond_the_grants(guarded, call, file):
    own = bearer(add_token(file, "own", "read:wide/b/"))
    for key in ("a/1", "a/2", "b/1", "c/1"):
        call("PUT", f"/v1/kv/wide/{key}", b"")
    for url in ("/v1/kv/wide/b/1?key=wide/a/1", "/v1/kv", "/v1/kv?prefix=wide/b", "/v1/watch", "/ui/api/locks"):
        guarded("GET", url, **own).problem(403)
    query = "?prefix=wide/b/&start=a&end=z"
    assert [item["key"] for item in guarded("GET", f"/v1/kv{query}", **own).json["items"]] == ["wide/b/1"]
    assert guarded("GET", f"/v1/count{query}", **own).json == {"count": 1}
    for path in ("/v1/kv?", "/v1/kv?reverse&", "/v1/children?"):
        cursor = call("GET", f"{path}prefix=wide/&limit=1").json["cursor"]
        guarded("GET", f"{path}prefix=wide/b/&cursor={cursor}", **own).problem(400)
        guarded("GET", f"{path}prefix=wide/&cursor={cursor}", **own).problem(403)
    with call.open("GET", "/v1/watch?prefix=wide/") as stream:
        position = next_event(stream)["id"]
    guarded("GET", "/v1/watch?prefix=wide/b/", Last_Event_ID=position, **own).problem(400)
    guarded("GET", "/v1/watch?prefix=wide/", Last_Event_ID=position, **own).problem(403)


@pytest.mark.parametrize(
    ("grants", "role", "prefixes"),
    [
        (["read:b/", "write:a/"], "write", ["b/", "a/"]),
        (["write:a/b/", "read:a/", "write:a/"], "write", ["a/"]),
        (["admin:a/", "read"], "admin", [""]),
    ],
)
def test_the_status_page_gets_all_prefixes_and_only_an_admin_the_planner(guarded, file, grants, role, prefixes):
    document = guarded("GET", "/ui/api/cluster", **basic(add_token(file, "ada", *grants))).json
    assert (document["viewer"]["role"], [each["prefix"] for each in document["prefixes"]]) == (role, prefixes)
    assert ("admin role" in document["placement"].get("error", "")) == (role != "admin")


@pytest.mark.parametrize("cause", ["revoked", "expired", "narrowed", "missing", "damaged"])
def test_losing_access_ends_watches_and_lock_waits(guarded, call, file, cause):
    own, other = bearer(add_token(file, "own", "write:mine/")), bearer(add_token(file, "other", "read:other/"))
    first, second = tokens_in(file)
    change, status = {
        "revoked": (lambda: revoke(file, "own"), 401),
        "expired": (lambda: save(file, [attrs.evolve(first, expires=1), second]), 401),
        "narrowed": (lambda: save(file, [attrs.evolve(first, grants=second.grants), second]), 401),
        "missing": (file.unlink, 503),
        "damaged": (lambda: file.write_text("{"), 503),
    }[cause]
    lock = f"/v1/locks/mine/{cause}"
    fencing = call("POST", f"{lock}?ttl=600").json["fencing"]
    with (
        ThreadPoolExecutor() as pool,
        guarded.open("GET", "/v1/watch/mine/a", **own) as watch,
        guarded.open("GET", "/v1/watch/other/a", **other) as unaffected,
    ):
        assert next_event(watch)["event"] == next_event(unaffected)["event"] == "ready"
        waiter = pool.submit(guarded, "POST", f"{lock}?wait=600&ttl=600", **own)
        eventually(lambda: call("GET", lock).json["waiting"] == 1)
        change()
        assert watch.read() == b""
        waiter.result().problem(status)
        if status == 401:
            call("PUT", "/v1/kv/other/a", b"")
            assert next_event(unaffected)["event"] == "put"
    eventually(lambda: call("GET", lock).json["waiting"] == 0)
    guarded("GET", lock, **own).problem(403 if cause == "narrowed" else status)
    guarded("GET", lock).problem(401)
    save(file, [first])
    assert guarded("DELETE", f"{lock}?fencing={fencing}", **own).status == 200


def test_a_metric_identifies_the_loaded_file(guarded, file):
    for name in ("first", "second"):
        metrics = guarded("GET", "/metrics", **bearer(add_token(file, name, "read:unused/"))).body
        (checksum,) = re.findall(rb"\nshardraft_gateway_token_file_checksum (.*)", metrics)
        assert float(checksum) == zlib.crc32(file.read_bytes())


def test_the_log_names_access_tokens_without_their_secrets(cluster, file, caplog):
    with served(Gateway(cluster.endpoints, tokens=file)) as call:
        secrets = [add_token(file, "narrow", "read:a/"), add_token(file, "old", "read", days=-1), "shardraft_wrong"]
        assert [call("GET", "/v1/kv/b", **bearer(secret)).status for secret in secrets] == [403, 401, 401]
        file.write_text(secrets[0])
        call("GET", "/", **bearer(secrets[2])).problem(503)
    records = [vars(record) for record in caplog.records]
    named = [each["fields"].get("access_token") for each in records if each.get("event") == "caller-refused"]
    assert named == ["narrow", "old", None]
    assert "line 1 is not valid JSON" in caplog.text
    assert not any(secret in str(records) for secret in secrets)
