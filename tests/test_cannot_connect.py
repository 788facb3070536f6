"""docs/troubleshooting/cannot-connect.md quotes the real errors, and its fixes work."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta

import pytest

from shardraft import testing
from shardraft.errors import ShardraftError
from shardraft.tls.authority import Authority
from shardraft_router.blocking import open_router
from tests.dev_cluster import dev_cluster
from tests.ports import reserve_port
from tests.rules import ROOT

pytestmark = pytest.mark.slow

_, *_PARTS = re.split(r"^#+ (.+)$", (ROOT / "docs/troubleshooting/cannot-connect.md").read_text(), flags=re.MULTILINE)
SECTIONS = dict(zip(_PARTS[::2], _PARTS[1::2], strict=True))


def matches(quotation, error):
    return re.search(".*".join(re.escape(part.strip()) for part in quotation.split("...")), error)


def put(endpoint, certificates=None, seconds=30):
    with open_router(endpoint, certificates=certificates, timeout_seconds=seconds) as router:
        assert router.put(b"color", b"blue")


def assert_fails_as_quoted(heading, endpoint, certificates=None):
    quotations = "".join(SECTIONS[heading].split("```\n")[1::2]).splitlines()
    # A short timeout keeps the test quick, but may end before the router knows the reason.
    for seconds in (0.2, 2.5, 10):
        with pytest.raises(ShardraftError) as raised:
            put(endpoint, certificates, seconds)
        if any(matches(each, raised.exconly()) for each in quotations):
            return
    pytest.fail(f"{heading!r} does not quote: {raised.exconly()}")


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with dev_cluster(tmp_path_factory.mktemp("plain"), "--hosts=1", "--shards=1") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def secure():
    with testing.cluster(hosts=1, shards=1, tls=True) as cluster:
        yield cluster


def test_no_address(plain, monkeypatch):
    assert_fails_as_quoted("No address, or the wrong one", None)
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", plain.endpoints[0])
    put(None)


def test_wrong_ports(plain):
    assert_fails_as_quoted("Connection refused", f"127.0.0.1:{reserve_port()}")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert_fails_as_quoted("A timeout", f"127.0.0.1:{silent.getsockname()[1]}")
    assert_fails_as_quoted("The wrong port", plain.ready_info["http"])
    assert_fails_as_quoted("The wrong port", f"http://{plain.ready_info['http']}")
    put(plain.endpoints)


def test_the_command(plain):
    closed = f"127.0.0.1:{reserve_port()}"
    failed = plain.shardraft("get", "shop/test", "--endpoint", closed, "--timeout", "2")
    assert failed.stderr.decode().splitlines()[-1].replace(closed, "10.0.0.1:7400") in SECTIONS["Find the reason"]


def test_an_unknown_name(plain, monkeypatch):
    resolve = socket.getaddrinfo

    def without_name_server(name, port, *_, **__):
        return resolve(name, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", without_name_server)
    assert_fails_as_quoted("A name does not resolve", "misspelled.invalid:7400")
    put(plain.endpoints)


def test_tls_on_only_one_side(plain, secure, monkeypatch):
    assert_fails_as_quoted("TLS on only one side", secure.endpoint)
    monkeypatch.setenv("SHARDRAFT_CERTIFICATES", str(secure.certificates))
    put(secure.endpoint)
    assert_fails_as_quoted("TLS on only one side", plain.endpoints)
    monkeypatch.delenv("SHARDRAFT_CERTIFICATES")
    put(plain.endpoints)


def test_wrong_files(secure, tmp_path):
    assert_fails_as_quoted("Missing or mismatched files", secure.endpoint, tmp_path)
    client = Authority.create(tmp_path / "other", "other").issue("shop", "write")
    assert_fails_as_quoted("The wrong CA", secure.endpoint, client)
    shutil.copy(secure.certificates / "tls.key", client)
    assert_fails_as_quoted("Missing or mismatched files", secure.endpoint, client)
    shutil.copytree(secure.certificates, client, dirs_exist_ok=True)
    put(secure.endpoint, client)


def test_an_expired_certificate_and_missing_rights(secure):
    authority = Authority(secure.certificates.parent)
    expired = authority.issue("shop", "write", days=1, begins=datetime.now(UTC) - timedelta(days=2))
    assert_fails_as_quoted("An expired certificate", secure.endpoint, expired)
    assert_fails_as_quoted("Permission denied", secure.endpoint, authority.issue("viewer", "read"))
    assert_fails_as_quoted("Permission denied", secure.endpoint, authority.issue("cart", "write", prefix=b"cart/"))
    put(secure.endpoint, authority.issue("shop", "write"))


def test_too_many_connections():
    with testing.cluster(hosts=1, shards=1, config={"limits": {"connections_max": 4}}) as cluster:
        with ExitStack() as routers:
            for _ in range(4):
                routers.enter_context(open_router(cluster.endpoint)).put(b"color", b"red")
            assert_fails_as_quoted("Too many connections", cluster.endpoint)
        put(cluster.endpoint)


def test_no_quorum():
    with testing.cluster(shards=1) as cluster:
        cluster.kill(2)
        cluster.kill(3)
        assert_fails_as_quoted("No quorum", cluster.endpoint)
        cluster.restart(2)
        put(cluster.endpoint)


@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_curl(plain):
    def curl(address, *options):
        command = ["curl", "-isS", "--noproxy", "*", *options, f"{address}/v1/kv/shop/test"]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        return ran.stdout + ran.stderr

    gateway = plain.ready_info["http"]
    quotations = re.findall(r"\| `([^`]+ [^`]+)` \|", SECTIONS["Errors of curl"])
    for error in (curl(f"127.0.0.1:{reserve_port()}"), curl(plain.endpoints[0]), curl(gateway, "-HHost: kv.invalid")):
        assert any(matches(each, error) for each in quotations), error
    assert curl(gateway).startswith("HTTP/1.1 404")
