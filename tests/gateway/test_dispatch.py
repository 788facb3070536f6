"""Requests without a task: they get the same responses and checks as others, and an exception ends only one."""

import http.client
import tomllib
from contextlib import closing

import pytest

from shardraft.gateway import Gateway, connection, dispatch, keys
from shardraft.gateway.dispatch import Dispatch
from shardraft.gateway.limits import PIECE_BYTES
from shardraft_router.runtime.callback_router import CallbackRouter
from tests.eventually import eventually
from tests.gateway.calling import served
from tests.rules import ROOT

VARYING = ("date", "shardraft-index", "shardraft-age", "shardraft-tier")


@pytest.fixture
def tasks(monkeypatch):
    """Count the tasks of requests, as the length of a list."""
    started, start_task = [], Dispatch._start_task
    monkeypatch.setattr(Dispatch, "_start_task", lambda *arguments: started.append(start_task(*arguments)))
    return started


def test_gets_puts_and_deletes_of_one_key_need_no_task(call, tasks):
    call("PUT", "/v1/kv/taskless", b"the router now has the shard map")
    tasks.clear()
    assert call("PUT", "/v1/kv/taskless", bytes(1 << 20)).status == 200
    assert call("GET", "/v1/kv/taskless").body == bytes(1 << 20)
    assert call("GET", "/v1/kv/taskless", Range="bytes=0-1").body == bytes(2)
    assert call("DELETE", "/v1/kv/taskless").json["deleted"]
    assert not tasks


@pytest.mark.parametrize(
    "query", ["", "?max_age=0", "?timeout=30", "?at_least=AAAA", "?policy=odd", "?key=plain/small"]
)
@pytest.mark.parametrize("key", ["small", "large", "absent", "%zz", "x" * 5000], ids=lambda key: key[:6])
def test_a_plain_get_has_the_response_of_the_handler(call, key, query):
    call("PUT", "/v1/kv/plain/small", b"v")
    call("PUT", "/v1/kv/plain/large", bytes(3 * PIECE_BYTES + 1))
    call("GET", f"/v1/kv/plain/small{query}")  # The next get is of a known kind.

    def get(**headers):
        response = call("GET", f"/v1/kv/plain/{key}{query}", **headers)
        return response.status, [each for each in response.headers.items() if each[0] not in VARYING], response.body

    assert get() == get(If_Range="ignored without Range, but only the handler takes it")


def test_a_known_kind_of_get_does_not_admit_other_headers(call):
    assert call("GET", "/v1/kv/absent").status == call("GET", "/v1/kv/absent").status == 404
    call("GET", "/v1/kv/absent", Origin="http://other.example").problem(403)
    call("GET", "/v1/kv/absent", Host="other.example").problem(403)


def test_no_handler_reads_a_header_that_the_server_drops():
    others = [path for path in (ROOT / "shardraft/gateway").rglob("*.py") if path.name != "connection.py"]
    source = b"".join(path.read_bytes().lower() for path in others)
    assert [name for name in connection._DROPPED_HEADERS if b'"%b"' % name in source] == []


def test_at_most_plans_max_kinds_are_remembered(cluster, monkeypatch):
    sizes, start_request = [], Dispatch.start_request
    monkeypatch.setattr(dispatch, "PLANS_MAX", 2)
    monkeypatch.setattr(
        Dispatch, "start_request", lambda self, request: (start_request(self, request), sizes.append(len(self._plans)))
    )
    with served(Gateway(cluster.endpoints, takes_plain=True)) as call:
        eventually(lambda: [call("GET", f"/v1/kv/absent?timeout={30 + each}") for each in range(5)] and max(sizes) > 1)
    assert max(sizes) == 2


@pytest.mark.parametrize(
    ("method", "path", "broken"),
    [
        ("GET", "/v1/kv/k", "read_policy"),
        ("GET", "/v1/kv/k", "response_to_reading"),
        ("DELETE", "/v1/kv/k", "_token_header"),
        ("GET", "/v1/count", "read_policy"),
    ],
)
def test_an_exception_ends_only_its_request(cluster, monkeypatch, caplog, method, path, broken):
    gateway = Gateway(cluster.endpoints, takes_plain=True)
    with served(gateway) as call, closing(http.client.HTTPConnection("127.0.0.1", call.port)) as other:
        other.request("PUT", "/v1/kv/other", b"v")
        other.getresponse().read()
        with monkeypatch.context() as patch:
            patch.setattr(keys, broken, lambda *_: 1 / 0)
            failed = call(method, path)
        assert (failed.status, failed.headers["connection"]) == (500, "close")
        other.request("GET", "/v1/kv/other")
        assert other.getresponse().read() == b"v"
    assert (gateway.usage.requests, gateway.usage.streams) == (0, 0)
    assert [record.event for record in caplog.records if record.exc_info] == ["request-failed"]


def test_with_opentelemetry_each_request_has_a_task_for_its_spans(cluster, monkeypatch, tasks):
    from shardraft_router import telemetry

    assert not CallbackRouter.is_instrumented()
    telemetry.instrument()
    try:
        with served(Gateway(cluster.endpoints, takes_plain=True)) as call:
            assert [call("GET", "/v1/kv/absent").status for _ in range(2)] == [404, 404]
    finally:
        telemetry.uninstrument()
    assert len(tasks) == 3  # The first is for /healthz.


def test_an_install_brings_no_server():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "uvicorn" not in str(project["dependencies"])
