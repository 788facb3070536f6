"""Headers for an authenticating proxy: their sources, where they are sent, and that no message repeats them."""

import json

import pytest

from shardraft.errors import InvalidArgument, ProtocolError
from shardraft.tunnel.headers import HEADERS_BYTES_MAX, HEADERS_FILE_VARIABLE, HEADERS_VARIABLE, find_headers
from shardraft.tunnel.urls import TunnelUrl
from shardraft_router import blocking
from shardraft_router.runtime.dialing import Destinations

SECRET = "Bearer s3cret-token"
GIVEN = {"Authorization": SECRET}


def websocket(url, headers=GIVEN):
    return TunnelUrl.parse(url).with_headers(find_headers(headers), ()).websocket_to(None, None)


def error_for(client, status, body=""):
    client.seal(b"")
    with pytest.raises(ProtocolError) as error:
        client.open(f"HTTP/1.1 {status} No\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
    assert "s3cret" not in str(error.value)
    return str(error.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_is_read_for_each_connection(tmp_path, monkeypatch, encoding):
    path = tmp_path / "headers"
    path.write_bytes("# staging\r\nA: 1\r\n\r\nAuthorization : old \r\n".encode(encoding))
    monkeypatch.setenv(HEADERS_FILE_VARIABLE, str(path))
    url = TunnelUrl.parse("http://localhost").with_headers(find_headers(), ())
    assert b"\r\nA: 1\r\nAuthorization: old\r\n" in url.websocket_to(None, None).seal(b"")
    path.write_text("Authorization: new")
    assert b"Authorization: new\r\n" in url.websocket_to(None, None).seal(b"")
    path.unlink()
    with pytest.raises(OSError, match="cannot read the file of tunnel headers"):
        url.websocket_to(None, None)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_a_file_in_utf_16_is_refused_by_name(tmp_path, encoding):
    (tmp_path / "headers").write_text(f"Authorization: {SECRET}", encoding)
    with pytest.raises(InvalidArgument, match="headers: line 1 is not UTF-8 text") as error:
        find_headers(tmp_path / "headers")
    assert "s3cret" not in str(error.value)


def test_an_argument_overrides_the_variable_and_no_repr_has_the_value(monkeypatch):
    monkeypatch.setenv(HEADERS_VARIABLE, f"Authorization: {SECRET}")
    assert find_headers().read() == [("Authorization", SECRET)]
    assert find_headers({"A": "1"}).read() == [("A", "1")]
    assert find_headers({}) is None
    with blocking.open_router("http://127.0.0.1:1") as router:
        assert "s3cret" not in repr(router) + repr(router._opened.settings)


@pytest.mark.parametrize(
    "given",
    [
        {"Authorization": "s3cret\r\nHost: x"},
        {"Authorization": "s3cret é"},
        {"Authorization": b"s3cret"},
        {"Bearer s3cret": "x"},
        {"Origin": "s3cret"},
        {"A": "s3cret" * HEADERS_BYTES_MAX},
        "Authorization: s3cret",
    ],
)
def test_an_invalid_header_is_refused_without_its_value(given):
    with pytest.raises(InvalidArgument) as error:
        blocking.open_router("http://127.0.0.1:1", tunnel_headers=given)
    assert "s3cret" not in str(error.value)


@pytest.mark.parametrize(
    ("endpoints", "endpoint", "is_sent"),
    [
        (["https://kv.example"], "10.0.0.1:7400", True),
        (["http://127.0.0.1:7480"], "10.0.0.1:7400", True),
        (["http://kv.example"], "10.0.0.1:7400", False),
        (["https://one.example", "https://{host}:8443"], "one.example:7400", True),
        (["https://one.example", "https://{host}:8443"], "other.example:7400", False),
        (["https://one.example", "http://{host}:8443"], "127.0.0.1:7400", False),
    ],
)
def test_headers_go_only_over_https_or_loopback_and_to_configured_names(endpoints, endpoint, is_sent):
    client = Destinations(endpoints, None, headers=find_headers(GIVEN)).of(endpoint).begin_session().websocket
    assert (SECRET.encode() in client._control) == is_sent


def test_a_refusal_names_authentication_and_its_remedy():
    assert HEADERS_VARIABLE in error_for(websocket("http://localhost", {}), 401)
    assert "rejected the tunnel headers" in error_for(websocket("http://localhost"), 401)
    assert "only over HTTPS or loopback" in error_for(websocket("http://kv.example"), 401)
    echo = json.dumps({"code": "tunnel_refused", "detail": f"unknown token {SECRET}"})
    assert "unknown token" in error_for(websocket("http://localhost"), 403, echo)
