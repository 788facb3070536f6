"""The gateway never finds a request where a proxy in front of it may have seen only data."""

import re
from contextlib import suppress

import pytest

from shardraft.gateway import Gateway, GatewayLimits
from tests.eventually import eventually
from tests.gateway.calling import head, read_response, served
from tests.gateway.exchanges import H2C_OFFER, read_head, read_strictly

HIDDEN = head("PUT", "/v1/kv/framing/hidden", "Content-Length: 1") + b"x"
"""A request that must never be served."""
LENGTH = f"Content-Length: {len(HIDDEN)}"
CHUNKED = "Transfer-Encoding: chunked"
LAST_CHUNK = b"0\r\n\r\n"
WEBSOCKET = (
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    f"Sec-WebSocket-Key: {'A' * 22}==",
)
AMBIGUOUS = {
    "two lengths": (["Content-Length: 0", LENGTH], b""),
    "two equal lengths": (["Content-Length: 0", "Content-Length: 0"], b""),
    "a list of lengths": (["Content-Length: 0, 0"], b""),
    "a length with a sign": (["Content-Length: +0"], b""),
    "a negative length": (["Content-Length: -1"], b""),
    "a hexadecimal length": (["Content-Length: 0x0"], b""),
    "an empty length": (["Content-Length:"], b""),
    "a length that overflows": ([f"Content-Length: {1 << 64}"], b""),
    "a length before chunks": (["Content-Length: 5", CHUNKED], LAST_CHUNK),
    "a length after chunks": ([CHUNKED, "Content-Length: 5"], LAST_CHUNK),
    "chunked twice": ([CHUNKED, CHUNKED], LAST_CHUNK),
    "chunked is not last": (["Transfer-Encoding: chunked, identity"], LAST_CHUNK),
    "an unknown coding": (["Transfer-Encoding: xchunked"], LAST_CHUNK),
    "a folded header": (["X: 1", f" {LENGTH}"], b""),
    "a folded coding": (["Transfer-Encoding:", "\tchunked"], LAST_CHUNK),
    "a space before the colon": (["Transfer-Encoding : chunked"], LAST_CHUNK),
    "a bare line feed": ([f"X: 1\n{LENGTH}"], b""),
    "a bare carriage return": ([f"X: 1\r{LENGTH}"], b""),
    "a null byte": (["X: 1\0"], b""),
    "a chunk size of letters": ([CHUNKED], b"zz\r\n" + LAST_CHUNK),
    "an empty chunk size": ([CHUNKED], b"\r\n\r\n"),
    "a negative chunk size": ([CHUNKED], b"-0\r\n\r\n"),
    "a chunk size with a prefix": ([CHUNKED], b"0x0\r\n\r\n"),
    "a chunk size that overflows": ([CHUNKED], b"10000000000000000\r\n\r\n"),
    "a chunk longer than its size": ([CHUNKED], b"1\r\nxyz" + LAST_CHUNK),
    "a bare line feed after a chunk size": ([CHUNKED], b"1\nx\r\n" + LAST_CHUNK),
    "a bare line feed in an extension": ([CHUNKED], b"1;a\nb\r\nx\r\n" + LAST_CHUNK),
}
UNREAD = {
    "no route": ("PUT", "/absent", [], 404),
    "an unknown parameter": ("PUT", "/v1/kv/framing/refused?unknown=1", [], 400),
    "a foreign origin": ("PUT", "/v1/kv/framing/refused", ["Origin: http://foreign.example"], 403),
    "an expectation": ("PUT", "/absent", ["Expect: 100-continue"], 404),
    "a get": ("GET", "/v1/kv/framing/refused?policy=stale", [], 415),
    "a probe": ("GET", "/healthz", [], 200),
    "an offer of h2c": ("PUT", "/absent", H2C_OFFER, 404),
}


@pytest.fixture(scope="module")
def gateway(cluster):
    return Gateway(cluster.endpoints, tunnel=True, timeout_seconds=60, takes_plain=True)


@pytest.fixture(scope="module")
def call(gateway):
    with served(gateway) as caller:
        yield caller


@pytest.fixture(autouse=True)
def nothing_is_stored(call, gateway):
    yield
    eventually(lambda: gateway.usage.requests == 0)
    assert call("GET", "/v1/kv?prefix=framing/").json["items"] == []


def read_until_closed(connection):
    received = b""
    with suppress(ConnectionResetError):
        while data := connection.recv(1 << 16):
            received += data
    return received


def statuses_of(connection):
    return [int(status) for status in re.findall(rb"HTTP/1\.1 (\d+) ", read_until_closed(connection))]


@pytest.mark.sweep
@pytest.mark.parametrize("offer", [(), H2C_OFFER], ids=["plain", "h2c"])
@pytest.mark.parametrize("kind", AMBIGUOUS)
def test_ambiguous_framing_is_refused_and_ends_the_connection(call, kind, offer):
    lines, body = AMBIGUOUS[kind]
    with call.connect(head("PUT", "/v1/kv/framing/refused", *offer, *lines) + body + HIDDEN) as connection:
        assert statuses_of(connection) == [400]


@pytest.mark.parametrize("kind", ["two lengths", "a folded header", "a chunk size of letters"])
def test_requests_before_a_framing_error_are_answered(cluster, kind):
    lines, body = AMBIGUOUS[kind]
    before = head("PUT", "/v1/kv/before", "Content-Length: 0")
    sent = before + head("PUT", "/v1/kv/framing/refused", *lines) + body + HIDDEN
    gateway = Gateway(
        cluster.endpoints, timeout_seconds=60, limits=GatewayLimits(body_silence_ms_max=100), takes_plain=True
    )
    with served(gateway) as call, call.connect(sent) as connection:
        assert statuses_of(connection) in ([200], [200, 400], [200, 408])


@pytest.mark.parametrize("kind", UNREAD)
def test_a_body_that_arrives_after_the_response_is_not_a_request(call, kind):
    method, path, lines, status = UNREAD[kind]
    with call.connect(head(method, path, *lines, LENGTH)) as connection:
        response = read_response(connection)
        assert (response.status, response.headers["connection"]) == (status, "close")
        connection.sendall(HIDDEN)
        assert statuses_of(connection) == []


@pytest.mark.parametrize("kind", UNREAD)
def test_an_unread_body_that_arrives_with_its_head_is_not_a_request(call, kind):
    method, path, lines, status = UNREAD[kind]
    last = head("GET", "/healthz", "Connection: close")
    with call.connect(head(method, path, *lines, LENGTH) + HIDDEN + last) as connection:
        assert statuses_of(connection) in ([status], [status, 200])


@pytest.mark.parametrize(
    "last",
    [
        head("GET", "/healthz", "Connection: close"),
        head("GET", "/healthz", "Connection: close, Upgrade", "Upgrade: h2c"),
        b"GET /healthz HTTP/1.0\r\n\r\n",
        b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
        b"GET /healthz HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n" + LAST_CHUNK,
    ],
)
def test_nothing_is_served_after_the_last_request_of_a_connection(call, last):
    with call.connect(last + HIDDEN) as connection:
        assert len(statuses_of(connection)) == 1


def test_nothing_after_an_accepted_websocket_upgrade_is_a_request(call):
    with call.connect(head("GET", "/raft", *WEBSOCKET)) as connection:
        with connection.makefile("rb", buffering=0) as file:
            assert read_head(file)[0] == 101
        connection.sendall(HIDDEN)
        assert statuses_of(connection) == []


@pytest.mark.parametrize("lines", [(), (LENGTH,), ("Origin: http://foreign.example",)])
def test_nothing_that_arrives_with_a_websocket_upgrade_is_a_request(call, gateway, lines):
    with call.connect(head("GET", "/raft", *WEBSOCKET, *lines) + HIDDEN) as connection:
        assert not connection.recv(1 << 16).startswith(b"HTTP/1.1 200")
    eventually(lambda: gateway.tunnel.connections == 0)


@pytest.mark.parametrize("arrives_late", [False, True])
@pytest.mark.parametrize(
    ("line", "body"),
    [(LENGTH, HIDDEN), (CHUNKED, b"%x\r\n%s\r\n%s" % (len(HIDDEN), HIDDEN, LAST_CHUNK))],
    ids=["length", "chunks"],
)
def test_an_offer_of_h2c_is_ignored_and_its_body_and_later_requests_are_served(call, line, body, arrives_late):
    call("DELETE", "/v1/kv/offered")
    offer = head("PUT", "/v1/kv/offered", *H2C_OFFER, line)
    rest = body + head("GET", "/v1/kv/offered", *H2C_OFFER) + head("GET", "/v1/kv/offered")
    with call.connect(offer if arrives_late else offer + rest) as connection, connection.makefile("rb") as file:
        if arrives_late:
            assert call("GET", "/healthz").status == 200  # The server reads the head meanwhile.
            connection.sendall(rest)
        assert read_strictly(file, "PUT").status == 200
        assert read_strictly(file, "GET").body == read_strictly(file, "GET").body == HIDDEN


def test_the_preface_of_http2_is_refused(call):
    with call.connect(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + HIDDEN) as connection:
        assert statuses_of(connection) == [400]
