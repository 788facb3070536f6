"""An odd value in any part of any request fails at most that request, with the same error in both builds.

The expected errors come from the route table, which is never compiled. ``ODD_VALUES_SEED`` selects other requests.
"""

import json
import os
from contextlib import contextmanager
from random import Random
from urllib.parse import quote, urlencode

import pytest

from shardraft import testing
from shardraft.errors import InvalidArgument
from shardraft.gateway import Gateway, parameters
from shardraft.gateway.routes import ROUTES, UI_ROUTES
from tests.eventually import eventually
from tests.gateway.calling import head, read_response, served
from tests.gateway.test_streams import next_event

SEED = os.environ.get("ODD_VALUES_SEED", "1")
# fmt: off
ODD = [
    b"", b"null", b"undefined", b"true", b"NaN", b"inf", b"-0", b"-1", b"0", b"1e-400", b"1e400", b"86400",
    b"4294967295", b"9223372036854775807", b"-9223372036854775807", b"18446744073709551616", b"9" * 5000,
    b"AA", b"====", b"*", b"bytes=5-1", b"{", b"}{", b"{}", b"/", b"..", b"%", b"\0", b"\xff" * 3, b"\xed\xa0\x80",
    "٣é".encode(), b"k" * 510,
]
ODD_JSON = [None, True, -1, 0, 2**63 - 1, 2**64, 1e-9, float("nan"), "", "\ud800", "\0", "k" * 5000, [], {}]
# fmt: on
SEALED = (parameters.TOKEN, parameters.LAST_EVENT, parameters.CURSOR, parameters.AT_LEAST)
"""These have a checksum, which no odd value matches."""
INVALID = (400, "invalid_argument")
OUTCOMES = {
    (200, None),
    INVALID,
    (404, "not_found"),
    (409, "lease_lost"),
    (412, "conflict"),
    (404, "no_route"),
    (413, "too_large"),
    (416, "range_not_satisfiable"),
}


@pytest.fixture(scope="module")
def call():
    """A gateway of a separate cluster, because the odd keys would appear in other tests' lists."""
    with (
        testing.cluster(hosts=1, shards=2) as cluster,
        served(Gateway(cluster.endpoints, timeout_seconds=60, takes_plain=True)) as caller,
    ):
        yield caller


@contextmanager
def other_clients(call, name):
    """Hold a lock, wait for it and watch a key during the block, and then check that all three have survived."""
    lock = f"/v1/locks/{name}"
    fencing = call("POST", f"{lock}?ttl=3600").json["fencing"]
    with (
        call.open("GET", f"/v1/watch/{name}") as watch,
        call.connect(head("POST", f"{lock}?wait=3600&ttl=3600")) as waiter,
    ):
        assert next_event(watch)["event"] == "ready"
        eventually(lambda: call("GET", lock).json["waiting"] == 1)
        yield
        assert call("PUT", f"/v1/kv/{name}?lock={name}&fencing={fencing}", b"alive").status == 200
        assert next_event(watch)["value"] == "alive"
        assert call("DELETE", f"{lock}?fencing={fencing}").status == 200
        assert call("DELETE", f"{lock}?fencing={read_response(waiter).json['fencing']}").status == 200


def is_invalid(parameter, value):
    try:
        parameter.read(value)
    except InvalidArgument:
        return True
    return parameter in SEALED


def values_for(parameter):
    if parameter.is_header:
        return [value for value in ODD if b"\0" not in value]
    return ODD


def requests_for(route, random):
    """Yield the name in the path, the parameters, and the odd fields of a batch's operation."""
    yield b"odd", {}, {}
    for name in ODD if "{" in route.path else ():
        yield name, {}, {}
    for parameter in route.parameters:
        refused = [value for value in values_for(parameter) if is_invalid(parameter, value)]
        accepted = [value for value in values_for(parameter) if value not in refused]
        # Values that get past the gateway's own parsing reach compiled code, so they get most of the requests.
        for values, count in ((refused, len(ODD) if parameter in SEALED else 2), (accepted, 8)):
            for value in random.sample(values, min(count, len(values))):
                yield b"odd", {parameter.name: value}, {}
    for _ in range(8 if len(route.parameters) > 1 else 0):
        yield (
            random.choice(ODD[1:]),
            {each.name: random.choice(values_for(each)) for each in random.sample(route.parameters, 2)},
            {},
        )
    for field in ("op", "key", "value", "if_revision", "if_absent", "ttl_seconds") if route.path == "/v1/batch" else ():
        yield from ((b"", {}, {field: value}) for value in ODD_JSON)


def outcome_of(call, route, name, given, fields):
    """Send the request, and return its status and error code."""
    values = {each.name: b"3600" for each in route.parameters if each.is_required} | given
    if parameters.LOCK in route.parameters and given.keys() & {"lock", "fencing"}:
        values = {"lock": b"odd", "fencing": b"1"} | values
    headers = {each.name: values.pop(each.name) for each in route.parameters if each.is_header and each.name in values}
    query = urlencode(values)
    path = route.path.partition("{")[0] + quote(name) if "{" in route.path else route.path
    body = (
        json.dumps({"operations": [{"op": "put", "key": "odd", "value": "1"} | fields]}) if route.takes_value else None
    )
    with call.open(route.method, f"{path}?{query}", body, content_type="application/json", **headers) as response:
        if response.status >= 400:
            assert response.headers["content-type"] == "application/problem+json", (path, query, headers)
            return response.status, json.load(response)["code"]
        if parameters.WAIT in route.parameters:  # A later request would wait for this lock.
            call("DELETE", f"{path}?fencing={json.load(response)['fencing']}")
        return 200, None


@pytest.mark.sweep
@pytest.mark.parametrize("route", [*ROUTES, *UI_ROUTES], ids=lambda route: route.handle.__name__)
def test_an_odd_value_fails_only_its_own_request(call, route):
    with other_clients(call, route.handle.__name__):
        for name, given, fields in requests_for(route, Random(f"{SEED} {route.method} {route.path}")):
            outcome = outcome_of(call, route, name, given, fields)
            print(route.method, route.path, name[:20], {each: given[each][:20] for each in given}, outcome)
            if len(given) == 1 and any(
                is_invalid(each, given[each.name]) for each in route.parameters if each.name in given
            ):
                assert outcome == INVALID
            else:
                assert outcome in OUTCOMES
