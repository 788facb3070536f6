"""Oversized, half-sent and malformed requests, idle connections and slow readers."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.connection import Connection
from shardraft.testing import BlockingCluster
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response, rest_of, served

MIB = 1 << 20
CHUNKED = head("PUT", "/v1/kv/refused", "Transfer-Encoding: chunked")
HALF_A_BODY = head("PUT", "/v1/kv/refused", "Content-Length: 10") + b"12345"
REFUSED = {
    "long header": (head("GET", "/", "X: " + "x" * 70_000), 431),
    "endless header": (b"GET / HTTP/1.1\r\nX: " + b"x" * 100_000, 431),
    "many headers": (head("GET", "/", *["a:"] * 2000), 431),
    "long path": (head("GET", "/" + "x" * 70_000), 431),
    "endless trailer": (CHUNKED + b"0\r\n" + b"a: b\r\n" * 2000, 431),
    "announced body": (head("PUT", "/v1/kv/refused", f"Content-Length: {MIB << 10}", "Expect: 100-continue"), 413),
    "chunked body": (CHUNKED + b"200000\r\n" + bytes(MIB + 1), 413),
    "bad chunk": (CHUNKED + b"1\r\nx\r\nzz\r\n", 400),
    "two lengths": (head("PUT", "/v1/kv/refused", "Content-Length: 1", "Content-Length: 2") + b"xx", 400),
    "compressed": (head("PUT", "/v1/kv/refused", "Content-Length: 1", "Content-Encoding: gzip"), 415),
    "space in the path": (head("GET", "/v1/kv/a b"), 400),
    "TLS": (b"\x16\x03\x01\x02\x00\x01", 400),
    "tunnel": (head("CONNECT", "/"), 400),
}


def limited(cluster: BlockingCluster, **limits: int) -> Gateway:
    return Gateway(cluster.endpoints, limits=GatewayLimits(**limits), takes_plain=True)


@pytest.mark.parametrize("kind", REFUSED)
def test_a_bad_request_is_rejected_and_its_connection_closed(call: Caller, kind: str) -> None:
    sent, status = REFUSED[kind]
    with call.connect(sent) as connection:
        assert read_response(connection).problem(status)["applied"] == "no"
        assert rest_of(connection) == b""
    assert call("GET", "/v1/kv/refused").status == 404


@pytest.mark.parametrize(
    ("limit", "sent"),
    [
        ("head_ms_max", b"GET /v1/kv/k HTTP/1.1\r\nHo"),
        ("head_ms_max", b"\r\n"),
        ("head_ms_max", head("GET", "/healthz") + b"GET /v1"),
        ("body_silence_ms_max", HALF_A_BODY),
        ("body_ms_max", HALF_A_BODY),
    ],
)
def test_an_incomplete_request_times_out(cluster: BlockingCluster, limit: str, sent: bytes) -> None:
    with served(limited(cluster, **{"body_silence_ms_max": 600_000, limit: 20})) as call, call.connect(sent) as waiting:
        assert b"HTTP/1.1 408 " in rest_of(waiting)


def test_a_put_whose_caller_disconnects_is_applied_only_if_its_body_is_complete(call: Caller) -> None:
    call.connect(HALF_A_BODY).close()
    call.connect(head("PUT", "/v1/kv/left", "Content-Length: 5") + b"whole").close()
    eventually(lambda: call("GET", "/v1/kv/left").body == b"whole")
    assert call("GET", "/v1/kv/refused").status == 404


def test_a_complete_put_is_applied_if_the_disconnect_precedes_its_handler(cluster, monkeypatch) -> None:
    receive = Connection._on_data

    def receive_and_disconnect(connection, data):
        receive(connection, data)
        if data.startswith(b"PUT"):
            connection.abort()

    monkeypatch.setattr(Connection, "_on_data", receive_and_disconnect)
    with served(limited(cluster)) as call:
        call.connect(HALF_A_BODY).close()
        call.connect(head("PUT", "/v1/kv/early", "Content-Length: 5") + b"whole").close()
        eventually(lambda: call("GET", "/v1/kv/early").body == b"whole")
        assert call("GET", "/v1/kv/refused").status == 404


def test_an_offer_of_http2_does_not_lose_the_body(call: Caller) -> None:
    offer = head("PUT", "/v1/kv/java", "Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "Content-Length: 4")
    with call.connect(offer + b"bean") as connection:
        assert read_response(connection).status == 200
        connection.sendall(head("GET", "/v1/kv/java"))
        assert read_response(connection).body == b"bean"


def test_pipelined_requests_are_limited(call: Caller) -> None:
    with call.connect(head("GET", "/healthz") * 30) as connection:
        answers = rest_of(connection)
    assert answers.count(b"HTTP/1.1 200") == answers.count(b"HTTP/1.1 ") == GatewayLimits().pipelined_max + 1


@pytest.mark.parametrize("line", ["Connection: Close ", "Content-Length: 1"])
def test_a_response_says_when_its_connection_will_close(call: Caller, line: str) -> None:
    """The second request is answered before its body has arrived."""
    assert call.raw(head("GET", "/healthz", line)).headers.get_all("connection") == ["close"]
    assert call.raw(head("GET", "/healthz")).headers.get_all("connection") is None


def test_an_idle_connection_is_closed(cluster: BlockingCluster) -> None:
    with served(limited(cluster, idle_ms_max=1000)) as call, call.connect() as connection:
        assert rest_of(connection) == b""


def test_a_new_connection_at_the_limit_evicts_the_longest_idle_one(cluster: BlockingCluster) -> None:
    with served(limited(cluster, connections_max=3)) as call, ExitStack() as stack:
        oldest, *_ = [stack.enter_context(call.connect()) for _ in range(3)]
        assert call("GET", "/healthz").status == 200
        assert rest_of(oldest) == b""


def test_a_busy_gateway_refuses_requests_and_stays_healthy(cluster: BlockingCluster) -> None:
    gateway = limited(cluster, requests_max=1, body_silence_ms_max=60_000)
    with served(gateway) as call:
        with call.connect(HALF_A_BODY):
            eventually(lambda: gateway.usage.requests == 1)
            refused = call("GET", "/v1/kv/refused")
            assert (refused.problem(503)["code"], refused.headers["retry-after"]) == ("overloaded", "1")
            assert call("GET", "/healthz").status == call("GET", "/metrics").status == 200
        eventually(lambda: call("GET", "/v1/kv/refused").status == 404)


def test_slow_readers_are_limited_by_held_bytes_and_do_not_block_small_values(cluster: BlockingCluster) -> None:
    gateway = limited(cluster, held_bytes_max=MIB)
    with served(gateway) as call:
        assert call("PUT", "/v1/kv/large", bytes(MIB)).status == 200
        eventually(lambda: gateway.usage.requests == 0)
        with call.connect(head("GET", "/v1/kv/large")) as slow:
            eventually(lambda: gateway.usage.held_bytes == MIB)
            assert call("GET", "/v1/kv/large").status == 503
            assert call("PUT", "/v1/kv/small", b"v").status == 200
            assert read_response(slow).body == bytes(MIB)
        eventually(lambda: gateway.usage.held_bytes == 0)


def test_a_stalled_reader_is_disconnected(cluster: BlockingCluster, call: Caller) -> None:
    call("PUT", "/v1/kv/large", bytes(MIB))
    gateway = limited(cluster, unread_ms_max=300)
    with served(gateway) as impatient, impatient.connect(head("GET", "/v1/kv/large")):
        eventually(lambda: sum(gateway.usage.durations) == 1)
        assert (gateway.usage.requests, gateway.usage.held_bytes) == (0, 0)
