"""An EventSource gets temporary errors as an event, so that it reconnects."""

import json
from contextlib import ExitStack

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from tests.eventually import eventually
from tests.gateway.access import bearer
from tests.gateway.calling import head, read_response, served
from tests.gateway.test_streams import next_event
from tests.ports import reserve_port

EVENTS = "text/event-stream"


@pytest.mark.parametrize("cause", ["outage", "streams", "connections", "shutdown", "token file"])
def test_a_temporary_error_is_an_event(cluster, call, tmp_path, cause):
    with call.open("GET", "/v1/watch/a") as stream:
        position = next_event(stream)["id"]
    gateway = Gateway(
        f"127.0.0.1:{reserve_port()}" if cause == "outage" else cluster.endpoints,
        limits=GatewayLimits(connections_max=1) if cause == "connections" else GatewayLimits(streams_max=1),
        tokens=tmp_path / "missing" if cause == "token file" else None,
        takes_plain=True,
    )
    with served(gateway) as failing, ExitStack() as stack:
        if cause in ("streams", "connections"):
            assert stack.enter_context(failing.open("GET", "/v1/watch/a")).status == 200
        elif cause == "shutdown":
            gateway.end_streams()
        for headers in ({"Last_Event_ID": position}, {"Accept": EVENTS}):
            response = failing("GET", "/v1/watch/a?timeout=0.1", **headers, **bearer("any"))
            assert (response.status, response.headers["content-type"]) == (200, EVENTS)
            assert response.body.endswith(b"\n\n")
            event = dict(line.split(": ", 1) for line in response.body.decode().strip().split("\n"))
            assert (event["event"], event["retry"], event.get("id")) == ("error", "1000", headers.get("Last_Event_ID"))
            assert json.loads(event["data"])["status"] == 503
        failing("GET", "/v1/watch/a?timeout=0.1", **bearer("any")).problem(503)
        failing("GET", "/v1/count?timeout=0.1", Accept=EVENTS, **bearer("any")).problem(503)


def test_a_permanent_error_keeps_its_status(call):
    call("GET", "/v1/watch/a", Accept=EVENTS, Last_Event_ID="invalid").problem(400)
    call("GET", "/v1/watch/a", Accept=EVENTS, Sec_Fetch_Site="cross-site").problem(403)


@pytest.mark.parametrize("caller", ["surplus", "new"])
def test_the_connection_limit_refuses_no_caller_while_another_connection_is_idle(cluster, caller):
    gateway, probe = (
        Gateway(cluster.endpoints, limits=GatewayLimits(connections_max=1), takes_plain=True),
        head("GET", "/healthz"),
    )
    with served(gateway) as call, call.connect(head("PUT", "/v1/kv/busy", "Content-Length: 1")) as busy:
        eventually(lambda: gateway.usage.requests == 1)
        with call.connect() as replaced, call.connect() as surplus:
            assert replaced.recv(1) == b""  # So the gateway has accepted the surplus connection.
            busy.sendall(b"v")
            assert read_response(busy).status == 200
            if caller == "surplus":
                surplus.sendall(probe)
            assert (read_response(surplus) if caller == "surplus" else call.raw(probe)).status == 200
            assert busy.recv(1) == b""
