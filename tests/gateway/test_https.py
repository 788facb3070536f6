"""Access tokens together with TLS, and the HTTPS certificate from any CA."""

import json
import shutil
import socket
import ssl
import subprocess
from contextlib import suppress

import anyio
import pytest

from shardraft import testing
from shardraft.errors import InvalidArgument
from shardraft.gateway import Gateway, GatewayLimits
from shardraft.gateway.admission import TLS_SESSION
from shardraft.server.startup.http_access import HttpAccess
from shardraft.tls.authority import Authority
from shardraft.tls.https_certificate import HttpsCertificate
from shardraft.types import Endpoint
from shardraft_router.blocking import open_router
from tests.dev_cluster import SHARDRAFT
from tests.eventually import eventually
from tests.gateway.access import add_token, bearer, outside_certificate, revoke, trusting, with_https
from tests.gateway.calling import Caller, served
from tests.gateway.test_processes import running, status_of
from tests.gateway.test_streams import next_event
from tests.ports import reserve_port


@pytest.fixture(scope="module")
def secured():
    with testing.cluster(hosts=1, shards=1, tls=True) as cluster:
        yield cluster


@pytest.fixture
def own(secured):
    """The gateway's certificate from the cluster's CA. The tests also use it as a caller's."""
    return Authority(secured.data_dir / "certificates").issue("web", "write", prefix=b"shop/", serves=["127.0.0.1"])


def test_certificates_and_access_tokens_share_a_port(secured, own, tmp_path):
    file = tmp_path / "tokens.json"
    admin, reader = bearer(add_token(file, "admin", "admin")), bearer(add_token(file, "reader", "read"))
    gateway = Gateway(secured.endpoints, certificates=own, tokens=file, tunnel=True)
    web = outside_certificate(tmp_path, cluster=gateway.policy.credentials.certificate.principal.cluster)
    with served(with_https(gateway, web)) as plain:
        call, certified = Caller(plain.port, trusting(web)), Caller(plain.port, trusting(web, own))
        assert call("PUT", "/v1/kv/shop/a", b"1", **admin).status == 200
        assert "outside its prefix" in call("GET", "/v1/kv/bank/a", **admin).problem(403)["detail"]
        call("GET", "/").problem(401)
        plain("GET", "/", **admin).problem(403)
        certified("GET", "/", **bearer("wrong")).problem(401)
        certified("DELETE", "/v1/kv/shop/a", **reader).problem(403)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            Caller(plain.port, trusting(web, web))("GET", "/")
        file.unlink()
        assert certified("GET", "/v1/kv/shop/a").body == b"1"
        with open_router(f"http://127.0.0.1:{plain.port}", certificates=own, timeout_seconds=60) as tunneled:
            assert tunneled.get("shop/a") == b"1"


def test_a_client_certificate_does_not_reach_the_claims_of_a_forbidden_lock(secured, own):
    with served(Gateway(secured.endpoints, certificates=own)) as plain:
        certified = Caller(plain.port, trusting(own, own))
        certified("GET", "/v1/kv?prefix=.locks/%7Bshop/").problem(403)
        certified("DELETE", f"/v1/kv/.locks/%7Bshop/1%7D/stock/{'0' * 32}").problem(403)
        assert certified("DELETE", f"/v1/kv/.locks/%7Bshop/1%7D/{'0' * 32}").status == 200


def test_tokens_only_asks_for_no_client_certificate(secured, own, tmp_path):
    reader = bearer(add_token(file := tmp_path / "tokens.json", "reader", "read"))
    gateway = Gateway(secured.endpoints, certificates=own, tokens=file)
    gateway.policy.https_certificate = HttpAccess(file, True).load_certificate(gateway.policy.credentials)
    with served(gateway) as plain:
        call = Caller(plain.port, trusting(own, own))
        assert (call("GET", "/").status, call("GET", "/", **reader).status) == (401, 200)


@pytest.mark.parametrize("is_key_missing", [False, True])
def test_a_removed_ca_identifies_no_caller(secured, own, tmp_path, is_key_missing):
    web, copy = outside_certificate(tmp_path), shutil.copytree(own, tmp_path / "own")
    with served(with_https(Gateway(secured.endpoints, certificates=copy), web)) as plain:
        call = Caller(plain.port, trusting(web, own))
        assert call("GET", "/").status == 200
        shutil.copy(outside_certificate(tmp_path, "next.example") / "ca.crt", tmp_path)
        if is_key_missing:
            (web / "tls.key").unlink()
        (tmp_path / "ca.crt").replace(copy / "ca.crt")
        if is_key_missing:
            call("GET", "/").problem(403)
        else:
            with pytest.raises((ssl.SSLError, ConnectionError)):
                call("GET", "/")


def test_a_renewal_applies_once_both_files_match(cluster, tmp_path, caplog):
    old, new = outside_certificate(tmp_path, "old.example"), outside_certificate(tmp_path, "new.example")
    with served(with_https(Gateway(cluster.endpoints, takes_plain=True), old)) as plain:
        before, after = Caller(plain.port, trusting(old)), Caller(plain.port, trusting(new))
        plain("GET", "/").problem(403)
        shutil.copy(new / "tls.crt", old)
        assert [before("GET", "/", Host=name).status for name in ("old.example", "new.example")] == [200, 403]
        eventually(lambda: "is not the key" in caplog.text)
        assert b"https_certificate_warning 1.0" in before("GET", "/metrics").body
        finding = json.loads(before("GET", "/v1/health").body)["findings"][-1]
        assert (finding["code"], "is not the key" in finding["reason"]) == ("certificate", True)
        shutil.copy(new / "tls.key", old)
        assert [after("GET", "/", Host=name).status for name in ("old.example", "new.example")] == [403, 200]
        assert b"is not the key" not in after("GET", "/v1/health").body


@pytest.mark.parametrize(("sent", "status"), [(b"", b""), (b"GET /", b"408")])
def test_a_handshake_without_a_request_times_out_without_a_status(cluster, tmp_path, sent, status):
    web = outside_certificate(tmp_path)
    with served(
        with_https(Gateway(cluster.endpoints, limits=GatewayLimits(head_ms_max=300), takes_plain=True), web)
    ) as plain:

        def gets_the_status():
            # On a busy machine, the limit can pass during the handshake.
            with suppress(OSError), trusting(web).wrap_socket(socket.socket(), server_hostname="127.0.0.1") as client:
                client.connect(("127.0.0.1", plain.port))
                client.sendall(sent)
                return client.recv(12)[9:] == status
            return False

        eventually(gets_the_status)


@pytest.mark.parametrize(("key", "cause"), [("absent", "absent: No such file"), ("ca.crt", "complete PEM files")])
def test_an_unusable_key_is_named(own, key, cause):
    with pytest.raises(InvalidArgument, match=cause):
        HttpsCertificate(own / "tls.crt", own / key, None)


@pytest.mark.parametrize(
    ("takes_plain", "connection", "statuses"),
    [
        (False, {"client": ("192.0.2.1", 1)}, [401, 200]),  # Mounted.
        (True, {"client": ("192.0.2.1", 1)}, [401, 200]),
        (True, {"client": ("192.0.2.1", 1), TLS_SESSION: None}, [403, 403]),
        (True, {"client": ("127.0.0.1", 1), TLS_SESSION: None}, [401, 200]),
    ],
)
def test_plain_text_needs_loopback_or_a_mounting_application(secured, own, tmp_path, takes_plain, connection, statuses):
    secret, sent = add_token(file := tmp_path / "tokens.json", "reader", "read"), []
    scope = {"type": "http", "method": "GET", "path": "/store/", "root_path": "/store", "query_string": b""}

    async def send(message):
        sent.append(message)

    async def main():
        async with Gateway(secured.endpoints, certificates=own, tokens=file, takes_plain=takes_plain) as gateway:
            for headers in ([], [(b"authorization", f"Bearer {secret}".encode())]):
                await gateway(scope | connection | {"headers": [(b"host", b"localhost"), *headers]}, None, send)

    anyio.run(main)
    assert [message["status"] for message in sent if "status" in message] == statuses


def test_a_gateway_that_would_admit_everyone_must_say_so(cluster):
    for options in ({}, {"certificates": False}, {"tunnel": True}):
        with pytest.raises(InvalidArgument, match=r"pass tokens=FILE, or .* takes_plain=True"):
            Gateway(cluster.endpoints, **options)


@pytest.mark.slow
@pytest.mark.parametrize("has_tokens", [False, True])
def test_an_https_certificate_refuses_plain_text_in_a_cluster_without_tls(cluster, tmp_path, has_tokens):
    web, file = outside_certificate(tmp_path), tmp_path / "tokens.json"
    token, call = bearer(add_token(file, "reader", "read")), Caller(reserve_port(), trusting(web))
    command = ["gateway", f"--endpoint={cluster.endpoint}", f"--http=127.0.0.1:{call.port}"]
    command += [f"--https-certificate={web}/tls.crt", f"--https-key={web}/tls.key"]
    with running(*command, *[f"--http-tokens={file}"] * has_tokens):
        eventually(lambda: status_of(call, "/healthz") == 200)
        assert call("GET", "/v1/kv", **token).status == 200
        assert "plain text" in Caller(call.port)("GET", "/v1/kv", **token).problem(403)["detail"]


def test_unsafe_or_incomplete_options_are_refused(secured, own, tmp_path):
    file, outside = tmp_path / "tokens.json", Endpoint("192.0.2.1", 7480)
    for options in ({"certificates": False}, {"certificates": own, "takes_plain": True}):
        with pytest.raises(InvalidArgument, match="relay plain text"):
            Gateway(secured.endpoints, tokens=file, tunnel=True, **options)
    for access, http, cause in (
        (HttpAccess(file), outside, "need HTTPS"),
        (HttpAccess(file), None, "--http-tokens needs --http"),
        (HttpAccess(http_tokens_only=True), outside, "needs --http-tokens"),
        (HttpAccess(https_key=file), outside, "together"),
    ):
        with pytest.raises(InvalidArgument, match=cause):
            access.check(http, has_tls=False, has_plain_tunnel=False)
    HttpAccess(file).check(outside, has_tls=True, has_plain_tunnel=False)
    HttpAccess(file, False, file, file).check(outside, has_tls=False, has_plain_tunnel=False)


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gateway", "host", "learner"])
def test_each_command_serves_access_tokens_over_https(secured, own, tmp_path, kind):
    # Unlike the certificates of ``outside_certificate``, this one names no role, and has an RSA key.
    create = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=web -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*create.split(), "-out=ca.crt", "-keyout=key.pem"], cwd=tmp_path, check=True, capture_output=True)
    writer = bearer(add_token(file := tmp_path / "tokens.json", "writer", "write:shop/"))
    address, call = f"127.0.0.1:{reserve_port()}", Caller(reserve_port(), trusting(tmp_path))
    member = f"--id=9 --listen={address} --data-dir={tmp_path}/data"
    learner = Authority(secured.data_dir / "certificates").issue("learner-9", "learner", host=9)
    options = {
        "gateway": f"--endpoint={secured.endpoint} --certificates={own} --tls=allow --processes=2",
        "host": f"{member} --peer=9={address} --shards=1",
        "learner": f"{member} --parent={secured.endpoint} --certificates={learner} --http-certificates={own} "
        "--tls=prefer --http-tokens-only",
    }[kind]
    command = [kind, *options.split(), f"--http=127.0.0.1:{call.port}", f"--http-tokens={file}"]
    command += [f"--https-certificate={tmp_path}/ca.crt", f"--https-key={tmp_path}/key.pem"]
    refused = subprocess.run([*SHARDRAFT, *command, "--http-tunnel"], capture_output=True, timeout=60, check=False)
    assert (refused.returncode, b"relay plain text" in refused.stderr) == (2, True)
    with running(*command):
        eventually(lambda: status_of(call, "/readyz") == 200)
        call("GET", "/metrics").problem(401)
        assert call("PUT", "/v1/kv/shop/b", b"", **writer).status == 200
        url = "/v1/watch/shop/c"
        with call.open("GET", url, **writer) as first, call.open("GET", url, **writer) as second:
            assert next_event(first)["event"] == next_event(second)["event"] == "ready"
            revoke(file, "writer")
            assert first.read() == second.read() == b""
