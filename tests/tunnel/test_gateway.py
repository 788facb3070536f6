"""Clients and commands that connect through a gateway's tunnel, and the tunnel's access checks."""

import select
import socket
import threading
from contextlib import ExitStack, contextmanager
from random import Random

import anyio
import pytest
import uvicorn
from click.testing import CliRunner
from fastapi import FastAPI

from shardraft import testing
from shardraft.cli.main import group
from shardraft.gateway import Gateway, GatewayLimits
from shardraft.requests import StatusReply
from shardraft.types import Endpoint
from shardraft_router import blocking, open_router
from shardraft_router.runtime import cluster_view
from tests.eventually import eventually
from tests.gateway.calling import Caller, head, read_response, served

LARGE = Random(1).randbytes(1 << 20)


def upgrade(path, *lines):
    key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA=="
    return head("GET", path, "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13", key, *lines)


def url_of(call):
    return f"http://127.0.0.1:{call.port}"


def learner_of(cluster):
    return cluster.endpoint_of(max(cluster.pids))


def answering(router):
    return sum(isinstance(each, StatusReply) for each in router.status())


def expect_failure(url, certificates, reason):
    with blocking.open_router(url, certificates=certificates) as router:
        eventually(lambda: reason in str(router.status()[0].error))


@pytest.fixture(scope="module")
def cluster():
    with testing.cluster(hosts=1, shards=2, learners=(1,)) as running:
        yield running


@pytest.fixture(scope="module")
def gateway(cluster):
    return Gateway(cluster.endpoints, tunnel=True, tunnel_allow=[learner_of(cluster)], takes_plain=True)


@pytest.fixture(scope="module")
def call(gateway):
    with served(gateway) as caller:
        yield caller


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_an_async_client_works_through_a_url(call, gateway, backend):
    async def main():
        async with open_router(url_of(call), timeout_seconds=60) as router:
            await router.put(backend, LARGE)
            assert await router.get(backend) == LARGE
            assert gateway.tunnel.connections

    anyio.run(main, backend=backend)
    eventually(lambda: gateway.tunnel.connections == 0)


def test_a_blocking_client_moves_to_another_url(cluster):
    gateways = [Gateway(cluster.endpoints, tunnel=True, takes_plain=True) for _ in range(2)]
    with ExitStack() as first, ExitStack() as second:
        urls = [url_of(first.enter_context(served(gateways[0]))), url_of(second.enter_context(served(gateways[1])))]
        with blocking.open_router(urls, timeout_seconds=60) as router:
            router.put("moved", LARGE)
            eventually(lambda: router.get("moved") and sum(each.tunnel.connections for each in gateways) == 1)
            (first if gateways[0].tunnel.connections else second).close()
            assert router.get("moved") == LARGE


def test_commands_take_a_url(call, tmp_path):
    for arguments in (["status"], ["backup", str(tmp_path / "backup")]):
        result = CliRunner().invoke(group, [*arguments, "--endpoint", url_of(call)], standalone_mode=False)
        assert result.return_value == 0, (result.output, result.exception)


def test_status_covers_all_members_when_the_first_connection_is_slow(call, monkeypatch):
    async def time_out_once(*_):
        monkeypatch.undo()
        return []

    def members():
        monkeypatch.setattr(cluster_view, "discover", time_out_once)
        with blocking.open_router(url_of(call)) as router:
            return len(router.status())

    eventually(lambda: members() == 2)


def test_the_tunnel_is_off_by_default(cluster):
    with served(Gateway(cluster.endpoints, takes_plain=True)) as call:
        expect_failure(url_of(call), False, "HTTP 403: the tunnel is disabled")


def test_only_members_on_the_allow_list_are_dialed(cluster, call):
    with blocking.open_router(url_of(call)) as router:
        eventually(lambda: answering(router) == 2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        other = f"127.0.0.1:{listener.getsockname()[1]}"
        with served(Gateway(cluster.endpoints, tunnel=True, tunnel_allow=[other], takes_plain=True)) as strict:
            assert "known host" in strict.raw(upgrade(f"/raft/{other}")).problem(403)["detail"]
            request = upgrade(f"/raft/{learner_of(cluster)}")
            eventually(lambda: "--http-tunnel-allow" in strict.raw(request).problem(403)["detail"])
            assert strict.raw(upgrade("/raft/no-port")).status == 400
        assert select.select([listener], [], [], 0)[0] == []


def test_gateways_and_hosts_refuse_browsers(cluster, call):
    for caller in (call, Caller(Endpoint.of(cluster.endpoints[0]).port)):
        assert caller.raw(upgrade("/raft")).status == 101
        for origin in ("http://localhost", "null"):
            assert caller.raw(upgrade("/raft", f"Origin: {origin}")).status == 403


def test_connections_are_limited_and_a_refusal_leaves_the_others_open():
    # Unlike a host, this socket never closes a silent connection.
    with socket.create_server(("127.0.0.1", 0)) as member:
        gateway = Gateway(
            f"127.0.0.1:{member.getsockname()[1]}", tunnel=True, limits=GatewayLimits(tunnels_max=1), takes_plain=True
        )
        with served(gateway) as call:
            with call.connect(upgrade("/raft")) as first:
                assert read_response(first).status == 101
                assert "limit of 1 " in call.raw(upgrade("/raft")).problem(503)["detail"]
                assert gateway.tunnel.connections == 1
            eventually(lambda: call.raw(upgrade("/raft")).status == 101)


def test_a_proxy_can_declare_its_sub_path_in_a_header(call):
    assert call("PUT", "/store/v1/kv/a//b", b"1", Shardraft_Root="/store").status == 200
    assert call("GET", "/v1/kv?key=a//b").body == b"1"
    assert call.raw(upgrade("/store/raft", "Shardraft-Root: /store")).status == 101
    assert call("GET", "/", Shardraft_Root="//elsewhere").status == 400


@contextmanager
def served_by_uvicorn(app):
    server = uvicorn.Server(uvicorn.Config(app, ws="websockets-sansio", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        call = Caller(listener.getsockname()[1])
        thread.start()
        try:
            yield call
        finally:
            server.should_exit = True
            thread.join()


def test_a_mounted_gateway_serves_the_tunnel(cluster):
    app = FastAPI()
    app.mount("/store", Gateway(cluster.endpoints, tunnel=True, takes_plain=True))
    with served_by_uvicorn(app) as call:
        assert call.raw(upgrade("/store/raft", "Origin: http://localhost")).status == 403
        with blocking.open_router(url_of(call) + "/store", timeout_seconds=60) as router:
            router.put("mounted", LARGE)
            assert router.get("mounted") == LARGE


def test_the_archiver_takes_a_url_with_a_masked_path(cluster, tmp_path):
    app = FastAPI()
    app.mount("/s3cr3t-s3cr3t", Gateway(cluster.endpoints, tunnel=True, takes_plain=True))
    with served_by_uvicorn(app) as call:
        arguments = ["archive", str(tmp_path / "archive"), "--once", "--endpoint", url_of(call) + "/s3cr3t-s3cr3t"]
        result = CliRunner().invoke(group, arguments, standalone_mode=False)
    assert "has the changes up to" in result.output, result.exception


@pytest.mark.slow
def test_with_tls_the_host_checks_the_caller_and_no_allow_list_is_needed():
    with (
        testing.cluster(hosts=1, shards=1, learners=(1,), tls=True) as cluster,
        served(Gateway(cluster.endpoints, tunnel=True, certificates=cluster.certificates.parent / "gateway")) as call,
    ):
        https = url_of(call).replace("http", "https")
        for url in (url_of(call), https, f"http://{cluster.endpoints[0]}"):
            with blocking.open_router(url, certificates=cluster.certificates, timeout_seconds=60) as router:
                router.put(url, LARGE)
                assert router.get(url) == LARGE
        with blocking.open_router(https, certificates=cluster.certificates) as router:
            eventually(lambda: answering(router) == 2)
        expect_failure(url_of(call), False, "this gateway requires TLS")
        expect_failure(https, False, "SSL_CERT_FILE")
        expect_failure(https, False, "connect with --certificates")

        with blocking.open_router(learner_of(cluster), certificates=cluster.certificates) as router:
            eventually(lambda: answering(router) == 2)
            cluster.kill(1)
            eventually(lambda: answering(router) == 1)
            assert router.admin.view().address_problem == "", "a dead voter is not a problem of addresses"


def test_a_client_passes_authentication_around_a_mounted_gateway(cluster):
    gateway = Gateway(cluster.endpoints, tunnel=True, takes_plain=True)

    async def guarded(scope, receive, send):
        if scope["type"] == "websocket" and (b"authorization", b"Bearer open") not in scope["headers"]:
            await send({"type": "websocket.http.response.start", "status": 401, "headers": []})
            await send({"type": "websocket.http.response.body", "body": b""})
        else:
            await gateway(scope, receive, send)

    with served_by_uvicorn(guarded) as call:
        url = url_of(call)
        expect_failure(url, None, "requires authentication")
        with blocking.open_router(url, tunnel_headers={"Authorization": "Bearer open"}) as router:
            assert router.put(b"authenticated", b"yes")


def test_standard_logging_shows_who_was_refused_and_why(cluster, caplog):
    with served_by_uvicorn(Gateway(cluster.endpoints, tunnel=True, takes_plain=True)) as call:
        assert call.raw(upgrade("/raft", "Origin: http://page.example")).status == 403
    assert "refused a caller at 127.0.0.1: the tunnel refuses browsers" in caplog.text


@pytest.mark.slow
def test_the_url_of_a_hosts_own_port_works_or_the_error_names_the_scheme():
    with testing.cluster(shards=3) as three:
        with blocking.open_router(f"http://{three.endpoints[0]}", timeout_seconds=60) as router:
            router.put_many({f"key{number}": b"" for number in range(20)})
            assert [each.host for each in router.status()] == [1, 2, 3]
        with blocking.open_router(f"http://{three.endpoints[0]}".replace("127.0.0.1", "localhost")) as router:
            eventually(lambda: "own address without http://" in str(router.status()[-1]))
