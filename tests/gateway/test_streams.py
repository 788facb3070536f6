"""Watches as server-sent events, and locks."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from contextlib import ExitStack
from http.client import HTTPResponse
from typing import Any

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from shardraft.testing import BlockingCluster
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response, served
from tests.rules import ROOT


def next_event(stream: HTTPResponse) -> dict[str, Any]:
    """Read the next event that has data, skipping id-only heartbeats."""
    while True:
        fields = dict(line.decode().rstrip("\n").split(": ", 1) for line in iter(stream.readline, b"\n"))
        if "data" in fields:
            return fields | json.loads(fields["data"])


def test_a_watch_sends_each_change_and_resumes_at_another_gateway(cluster: BlockingCluster, call: Caller) -> None:
    with call.open("GET", "/v1/watch/seen") as stream:
        assert (stream.headers["content-type"], next_event(stream)["event"]) == ("text/event-stream", "ready")
        call("PUT", "/v1/kv/seen-not", b"")
        revision = call("PUT", "/v1/kv/seen", b"a\n\nevent: delete").json["revision"]
        first = next_event(stream)
    assert (first["event"], first["value"], first["revision"]) == ("put", "a\n\nevent: delete", revision)
    call("PUT", "/v1/kv/seen", b"\xff")
    call("DELETE", "/v1/kv/seen")
    with (
        served(Gateway(cluster.endpoints, takes_plain=True)) as other,
        other.open("GET", "/v1/watch/seen", last_event_id=first["id"]) as stream,
    ):
        _, second, third = (next_event(stream) for _ in range(3))
    assert (second["value_base64"], third["event"], third["key"]) == ("/w==", "delete", "seen")
    assert "token" in call("GET", "/v1/watch/seen?token=nonsense").problem(400)["detail"]


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_the_curl_commands_of_the_readme_put_get_and_watch(call: Caller) -> None:
    lines = re.findall(r"^curl .*", (ROOT / "README.md").read_text().replace(":7480", f":{call.port}"), re.MULTILINE)
    put, get, watch = ([*shlex.split(line, comments=True), "--max-time", "60"] for line in lines)
    with subprocess.Popen(watch, stdout=subprocess.PIPE) as watching:
        try:
            assert next_event(watching.stdout)["event"] == "ready"
            assert "revision" in json.loads(subprocess.check_output(put))
            assert subprocess.check_output(get).decode() == next_event(watching.stdout)["value"] == "blue"
        finally:
            watching.kill()


def test_a_reader_that_lags_misses_nothing(cluster: BlockingCluster) -> None:
    limits = GatewayLimits(lag_ms_max=1, heartbeat_ms=20)
    with (
        served(Gateway(cluster.endpoints, limits=limits, takes_plain=True)) as call,
        call.open("GET", "/v1/watch?prefix=lag") as stream,
    ):
        next_event(stream)
        assert stream.readline().startswith(b"id: "), "a quiet watch says where it stands"
        revisions = [call("PUT", "/v1/kv/lag/k", b"x" * size).json["revision"] for size in [200_000, 1] * 8]
        assert [next_event(stream)["revision"] for _ in revisions] == revisions


def test_a_burst_reaches_every_watcher_while_others_disconnect(call: Caller, caplog: pytest.LogCaptureFixture) -> None:
    puts = [{"op": "put", "key": f"{{burst}}{n}", "value": "é" * size} for n, size in enumerate([1, 900, 4000] * 20)]
    with ExitStack() as stack:
        streams = [stack.enter_context(call.open("GET", "/v1/watch?prefix=%7Bburst")) for _ in range(3)]
        leavers = [stack.enter_context(call.connect(head("GET", "/v1/watch?prefix=%7Bburst"))) for _ in range(3)]
        assert all(leaver.recv(1) for leaver in leavers)
        call("POST", "/v1/batch", json.dumps({"operations": puts}), content_type="application/json")
        for stream, leaver in zip(streams, leavers, strict=True):
            leaver.close()  # It has unread data, so this resets the connection.
            assert next_event(stream)["event"] == "ready"
            events = [next_event(stream) for _ in puts]
            assert [{"op": each["event"], "key": each["key"], "value": each["value"]} for each in events] == puts
    assert "Exception" not in caplog.text


def test_streams_are_limited_and_end_with_their_caller_or_the_gateway(cluster: BlockingCluster) -> None:
    gateway = Gateway(cluster.endpoints, limits=GatewayLimits(streams_max=1, requests_max=1), takes_plain=True)
    with served(gateway) as call:
        with call.open("GET", "/v1/watch/quiet"):
            assert call("GET", "/v1/watch/quiet").problem(503)["code"] == "overloaded"
            assert call("GET", "/v1/kv/quiet").status == 404
        eventually(lambda: gateway.usage.streams == 0)
        last = call.connect(head("GET", "/v1/watch/quiet"))
        stream = HTTPResponse(last)
        stream.begin()
    with last, stream:
        assert stream.read().startswith(b"event: ready"), "ended in good order, or this raises"


def test_a_lock_passes_to_the_waiter_and_its_former_holder_is_rejected(call: Caller) -> None:
    first = call("POST", "/v1/locks/job?ttl=600&holder=one").json["fencing"]
    guarded = f"/v1/kv/%7Bjob%7D/state?lock=job&fencing={first}"
    assert call("POST", "/v1/locks/job").problem(409)["code"] == "lock_held"
    assert call("PUT", guarded, b"one").status == 200
    assert call("PUT", f"{guarded}&if_absent", b"again").status == 412
    assert call("PUT", f"/v1/kv/state?lock=job&fencing={first}").status == 200
    with call.connect(head("POST", "/v1/locks/job?ttl=600&wait=60")) as waiter:
        eventually(lambda: call("GET", "/v1/locks/job").json == {"holder": "one", "fencing": first, "waiting": 1})
        assert call("PUT", f"/v1/locks/job?fencing={first}&ttl=0.01").status == 200
        second = read_response(waiter).json["fencing"]
    assert second > first
    for method, path in (
        ("PUT", guarded),
        ("DELETE", guarded),
        ("PUT", f"/v1/locks/job?fencing={first}&ttl=5"),
        ("DELETE", f"/v1/locks/job?fencing={first}"),
    ):
        assert call(method, path).problem(409)["code"] == "lease_lost"
    assert call("GET", "/v1/kv/%7Bjob%7D/state").body == b"one"
    assert call("DELETE", f"/v1/locks/job?fencing={second}").status == 200
    assert call("GET", "/v1/locks/job").status == 404


def test_a_waiter_that_disconnects_leaves_the_lock_queue(call: Caller) -> None:
    call("POST", "/v1/locks/line?ttl=600")
    with call.connect(head("POST", "/v1/locks/line?ttl=600&wait=600")):
        eventually(lambda: call("GET", "/v1/locks/line").json["waiting"] == 1)
    eventually(lambda: call("GET", "/v1/locks/line").json["waiting"] == 0)
