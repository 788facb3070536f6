"""A caller that may not use a lock cannot reach the keys of its claims through any route."""

import itertools
from urllib.parse import quote

import pytest

from shardraft import testing
from shardraft.gateway import Gateway
from shardraft.gateway.lock_access import may_access, may_list
from shardraft.gateway.routes import ROUTES, UI_ROUTES, Touches
from shardraft.shards.keyspace import Partitioning
from tests.gateway.access import add_token, bearer
from tests.gateway.calling import served
from tests.gateway.test_access_tokens import batch

LOCK_NAMES = [
    *(b"app", b"apple", b"app/x", b"ap", b"bank", b"{app}", b"{app}/x", b"{app}/x/y", b"{app-billing}/close"),
    *(b"app/{x}", b"app/{x}/y", b"app{x}", b"{app}.x", b"{app}.locks/x", b"{a{pp}", b".locks/app/{x}"),
]
PREFIXES = [
    b"app",
    b"app/",
    b"{app",
    b"{app}",
    b"{app}/",
    b"{app}.",
    b"{app}.locks/",
    b"app/{x}/",
    b"a{",
    b".locks/a",
    b".l",
]


def claim_key(name, partitioning, claim_id=b"0123456789abcdef" * 2):
    tagged = name if b"{" in name else b"{%s}" % name
    return (b".locks/%s/" if partitioning is Partitioning.HASH else b"%s.locks/") % tagged + claim_id


@pytest.mark.parametrize("partitioning", Partitioning)
def test_a_prefix_reaches_exactly_the_claims_of_the_locks_that_it_can_name(partitioning):
    for prefix, name in itertools.product(PREFIXES, LOCK_NAMES):
        key = claim_key(name, partitioning)
        spellings = [name, b"{%s}" % name] if b"{" not in name else [name, b"app"] if name == b"{app}" else [name]
        may_use = any(each.startswith(prefix) for each in spellings)
        assert may_access((prefix,), key, partitioning) == may_use, (prefix, name)
        assert may_access((prefix,), claim_key(name, partitioning, b"/" * 32), partitioning) == may_use, (prefix, name)
        listable = [key[:end] for end in range(len(key) + 1) if may_list((prefix,), key[:end], partitioning)]
        assert may_use or not listable, (prefix, name)


def test_ordinary_keys_stay_within_reach():
    for partitioning, start in itertools.product(Partitioning, (b"app", b"app/", b"app.", b"app/.locks/", b"{app}.x")):
        assert may_list((b"app", b"{app}."), start, partitioning)
        assert may_access((b"app", b"{app}."), start + b"0" * 32, partitioning)
    assert may_list((b"{app}.",), b"{app}.", Partitioning.HASH)
    assert may_list((b"app",), b".locks/app", Partitioning.HASH)


@pytest.fixture(scope="module", params=["hash", pytest.param("range", marks=pytest.mark.slow)])
def guarded(request, cluster, tmp_path_factory):
    """A gateway with access tokens, its token file, and the cluster's partitioning."""
    file = tmp_path_factory.mktemp("tokens") / "tokens.json"
    add_token(file, "first", "read")
    if request.param == "hash":
        with served(Gateway(cluster.endpoints, tokens=file)) as call:
            yield call, file, Partitioning.HASH
    else:
        with testing.cluster(hosts=1, partitioning="range") as own, served(Gateway(own.endpoints, tokens=file)) as call:
            yield call, file, Partitioning.RANGE


def requests_for(key):
    """Yield a request of each route that names ``key``, or a prefix of it."""
    for route in (*ROUTES, *UI_ROUTES):
        if route.touches is Touches.KEY:
            query = "?ttl=9" if "keep" in route.path else ""
            yield route.method, route.path.replace("{key}", quote(key)) + query, {}
        elif route.touches in (Touches.PREFIX, Touches.LOCK_PREFIX):
            yield from ((route.method, f"{route.path}?prefix={quote(key[:-cut])}", {}) for cut in (1, 32, 33))
        elif route.touches is Touches.BODY:
            for fields in ({"op": "delete"}, {"op": "check", "if_absent": True}, {"op": "keep", "ttl_seconds": 1}):
                yield route.method, route.path, batch({"key": key, **fields})


@pytest.mark.parametrize(
    ("name", "prefixes"),
    [("{app-billing}/close", ["app"]), ("{app-billing}.locks/x", ["app"]), ("till", ["{till}/", "{till}."])],
)
def test_no_route_reaches_the_claim_of_a_forbidden_lock(guarded, name, prefixes):
    call, file, partitioning = guarded
    admin = bearer(add_token(file, f"admin-{len(name)}", "admin"))
    other = bearer(add_token(file, f"other-{len(name)}", *[f"write:{each}" for each in prefixes]))
    lock = f"/v1/locks/{quote(name)}"
    fencing = call("POST", f"{lock}?ttl=600", **admin).json["fencing"]
    queue = claim_key(name.encode(), partitioning, b"")
    (claim,) = call("GET", f"/v1/kv?prefix={quote(queue)}", **admin).json["items"]
    call("GET", lock, **other).problem(403)
    for method, url, body in requests_for(claim["key"]):
        with call.open(method, url, **body, **other) as response:
            # The status page lists locks by their names, which the beginning of a claim's key does not match.
            assert response.status == 403 or (url.startswith("/ui/") and b'"locks": []' in response.read()), url
    assert call("DELETE", f"{lock}?fencing={fencing}", **admin).json["deleted"]


def test_a_caller_keeps_its_own_locks_and_their_claims(guarded):
    call, file, partitioning = guarded
    admin, own = bearer(add_token(file, "admin", "admin")), bearer(add_token(file, "own", "write:own"))
    for name in ("owner", "own/{tag}"):
        assert call("POST", f"/v1/locks/{quote(name)}?ttl=600", **own).status == 200
        queue = claim_key(name.encode(), partitioning, b"")
        (claim,) = call("GET", f"/v1/kv?prefix={quote(queue)}", **admin).json["items"]
        assert [each["name"] for each in call("GET", "/ui/api/locks?prefix=own", **own).json["locks"]] == [name]
        assert call("DELETE", f"/v1/kv/{quote(claim['key'])}", **own).json["deleted"]
