"""URLs and the WebSocket layer, checked against the library's own encoder and parser."""

from random import Random

import pytest
from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.tunnel import websocket
from shardraft.tunnel.allow_list import AllowList
from shardraft.tunnel.urls import TunnelUrl
from shardraft.types import Endpoint
from shardraft_router.endpoints import parse_endpoints
from shardraft_router.runtime.dialing import Destinations

SIZES = (1, 7, 8, 125, 126, 127, 65_535, 65_536, 70_001)


def new_client():
    return TunnelUrl.parse("http://proxy/store").websocket_to(Endpoint("::1", 7400), None)


def connected(is_client=False):
    client, server = new_client(), websocket.ServerWebSocket()
    for sender, receiver in ((client, server), (server, client)):
        for byte in sender.seal(b""):
            assert receiver.open(bytes([byte])) == b""
        assert receiver.is_established
    return client if is_client else server


def frame(opcode, data=b"", fin=True, mask=True):
    return Frame(opcode, data, fin).serialize(mask=mask)


def parsed(data, side=Side.CLIENT):
    parser = Protocol(side, max_size=websocket.MESSAGE_BYTES_MAX)
    parser.receive_data(data)
    assert parser.parser_exc is None
    return parser.events_received()


@pytest.mark.parametrize("is_client", [False, True])
def test_the_websockets_library_parses_the_sent_frames(is_client):
    sender = connected(is_client)
    for data in map(Random(1).randbytes, SIZES):
        frames = parsed(sender.seal(data), Side.SERVER if is_client else Side.CLIENT)
        assert b"".join(each.data for each in frames) == data


@pytest.mark.parametrize("is_client", [False, True])
def test_messages_fragments_and_pings_are_read_however_they_are_split(is_client):
    random, receiver, mask = Random(2), connected(is_client), not is_client
    for data in map(random.randbytes, (0, *SIZES) * 10):
        stream = frame(Opcode.BINARY, data, mask=mask) + frame(Opcode.BINARY, data, False, mask)
        stream += frame(Opcode.PING, b"ping", mask=mask) + frame(Opcode.CONT, data, mask=mask)
        received = b""
        while stream:
            size = random.choice((1, 1, 2, 3, 5, 200, 50_001))
            received, stream = received + receiver.open(stream[:size]), stream[size:]
        assert received == data * 3


def test_a_partial_message_is_passed_on_and_its_sender_sees_progress():
    server = connected()
    assert server.open(frame(Opcode.BINARY, b"x" * 100)[:16]) == b"x" * 10
    assert [each.opcode for each in parsed(server.seal(b""))] == [Opcode.PONG]


def test_only_the_latest_ping_is_answered_and_close_is_echoed():
    server = connected()
    server.open(frame(Opcode.PING, b"1") + frame(Opcode.PING, b"2"))
    assert parsed(server.seal(b"")) == [Frame(Opcode.PONG, b"2")]
    assert server.open(frame(Opcode.BINARY, b"last") + frame(Opcode.CLOSE, b"\x03\xe8bye\x1b")) == b"last"
    assert server.close_reason == "the tunnel was closed: bye "
    assert [each.opcode for each in parsed(server.seal(b"late"))] == [Opcode.CLOSE]


INVALID = {
    "text": frame(Opcode.TEXT, b"some text"),
    "unmasked": frame(Opcode.BINARY, bytes(20), mask=False),
    "too large": frame(Opcode.BINARY, bytes(websocket.RECEIVED_MESSAGE_BYTES_MAX + 1))[:20],
    "interleaved": frame(Opcode.BINARY, bytes(20), fin=False) + frame(Opcode.BINARY, bytes(20)),
    "too many pings": frame(Opcode.PING) * (websocket.SLOW_FRAMES_MAX + 1),
}


@pytest.mark.parametrize("kind", INVALID)
def test_invalid_frames_are_refused(kind):
    with pytest.raises(ProtocolError, match="WebSocket error"):
        connected().open(INVALID[kind])


def test_handshakes_are_limited_in_size():
    for side in (new_client(), websocket.ServerWebSocket()):
        with pytest.raises(ProtocolError, match="larger than"):
            side.open(b"HTTP/" + b"x" * websocket.HANDSHAKE_BYTES_MAX)


@pytest.mark.parametrize(("status", "advice"), [(200, "--http-tunnel"), (301, "final URL"), (502, "cannot reach")])
def test_a_response_of_a_proxy_is_explained(status, advice):
    with pytest.raises(ProtocolError, match=f"proxy:80 answered HTTP {status}: .*{advice}"):
        new_client().open(b"HTTP/1.1 %d X\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n[]\r\n0\r\n\r\n" % status)


@pytest.mark.parametrize(
    ("given", "problem"),
    [
        ("redis://localhost:6379", "unsupported URL scheme redis://.*HOST:PORT"),
        ("redis://:secret@localhost:6379", "unsupported URL scheme"),
        ("https://me:secret,1@kv", "password"),
        ("shardraft://me:secret@kv:1", "password"),
        ("https://kv/?token=secret", "query"),
        ("https://kv:99999", "invalid host name or port"),
        ("https://{host}", "cannot discover"),
    ],
)
def test_an_invalid_url_is_explained_without_its_secrets(given, problem):
    with pytest.raises(InvalidArgument, match=problem) as raised:
        parse_endpoints(given)
    assert "secret" not in str(raised.value)


def test_members_are_reached_through_the_url_that_answered():
    destinations = Destinations(parse_endpoints("HTTPS://a/store/, http://[::1], near:1"), None)
    assert destinations.seeds == ("https://a/store", "http://[::1]", "near:1")
    assert [str(destinations.of(each).address) for each in ("far:1", "near:1")] == ["a:443", "near:1"]
    destinations.connected("http://[::1]")
    assert str(destinations.of("far:1").address) == "[::1]:80"
    assert str(Destinations(["near:1", "https://{host}:8"], None).of("[::2]:1").address) == "[::2]:8"


def test_the_allow_list_matches_address_and_port():
    allowed = AllowList(["db:1,127.0.0.0/24:2", "[::/120]:3"])
    asked = ["db:1", "127.0.0.9:2", "[::1]:3", "db:2", "127.0.0.9:1", "127.0.1.9:2", "localhost:2"]
    assert [each for each in asked if Endpoint.of(each) in allowed] == asked[:3]
    with pytest.raises(InvalidArgument, match="with a port"):
        AllowList("127.0.0.0/24")
