"""Real processes with TLS: encryption on the wire, key prefixes, commands, the gateway, and migration to TLS."""

from __future__ import annotations

import http.client
import json
import re
import select
import socket
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import anyio
import pytest

from shardraft import testing
from shardraft.cli.main import run
from shardraft.errors import PermissionDenied, Unavailable
from shardraft.gateway.routes import ROUTES, UI_ROUTES
from shardraft.local.layout import LOOPBACK, SHARDRAFT, Layout, LocalNode
from shardraft.requests import StatusReply
from shardraft.tls.authority import Authority
from shardraft_router import blocking, open_router
from tests.eventually import eventually
from tests.ports import reserve_port

pytestmark = pytest.mark.slow

SECRET = b"for nobody else's eyes"


@contextmanager
def tapped(port: int, wire: list[bytes]) -> Iterator[str]:
    """Yield the endpoint of a proxy that forwards to ``port``, and records all traffic in ``wire``."""

    class Tap(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), socket.create_connection((LOOPBACK, port)) as far:
                while data := (source := select.select([self.request, far], [], [])[0][0]).recv(1 << 16):
                    wire.append(data)
                    (self.request if source is far else far).sendall(data)

    with socketserver.ThreadingTCPServer((LOOPBACK, 0), Tap) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{LOOPBACK}:{server.server_address[1]}"
        finally:
            server.shutdown()


class TappedHost:
    """One host with a gateway. The host advertises the address of a recording proxy."""

    def __init__(self, folder: Path, stack: ExitStack, *options: str) -> None:
        ports = iter(reserve_port, None)
        port, self.http = next(ports), next(ports)
        self.wire: list[bytes] = []
        self.endpoint = stack.enter_context(tapped(port, self.wire))
        self.ca, self.log = Authority.create(folder / "ca", "prod"), folder / "log"
        self.admin = self.ca.issue("ops", "admin")
        command = f"host --id 1 --shards 2 --listen {LOOPBACK}:{port} --http {LOOPBACK}:{self.http}".split()
        command += ["--peer", f"1={self.endpoint}", "--advertise", self.endpoint, f"--data-dir={folder / 'data'}"]
        command += ["--certificates", str(self.ca.issue("host-1", "host", host=1))]
        command += ["--http-certificates", str(self.ca.issue("gateway", "write", serves=[LOOPBACK]))]
        self.process = subprocess.Popen(
            [*SHARDRAFT, *command, *options], stderr=stack.enter_context(self.log.open("wb"))
        )
        stack.callback(stack.enter_context(self.process).terminate)
        with blocking.open_router(self.endpoint, certificates=self.admin, timeout_seconds=60) as router:
            router.put(b"ready", b"")

    def https(self, folder: Path | None, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(self.admin / "ca.crt")
        if folder:
            context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
        with closing(http.client.HTTPSConnection(LOOPBACK, self.http, context=context, timeout=60)) as line:
            line.request(method, path, body, {"Content-Type": "application/json"} if body else {})
            with line.getresponse() as answer:
                return answer.status, b"" if "watch" in path else answer.read()


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TappedHost]:
    with ExitStack() as stack:
        yield TappedHost(tmp_path_factory.mktemp("tls"), stack)


@pytest.mark.parametrize("face", ["trio", "asyncio", "blocking"])
def test_no_client_api_sends_plaintext(host: TappedHost, face: str, tmp_path: Path) -> None:
    values = {SECRET + bytes([number]): SECRET * 40_000 for number in range(6)}  # More than fits into a socket buffer.

    async def use() -> None:
        async with open_router(host.endpoint, certificates=host.admin, timeout_seconds=60) as router:
            await router.put_many(values)
            assert {key: await router.get(key) for key in values} == values

    host.wire.clear()
    if face == "blocking":
        with blocking.open_router(host.endpoint, certificates=host.admin, timeout_seconds=60) as router:
            router.put_many(values)
            assert {key: router.get(key) for key in values} == values
        assert run(["backup", str(tmp_path / "b"), f"--endpoint={host.endpoint}", f"--certificates={host.admin}"]) == 0
    else:
        anyio.run(use, backend=face)
    heard = b"".join(host.wire)
    assert len(heard) > 2 * sum(map(len, values.values()))
    assert (SECRET in heard, b"shrdraft" in heard) == (False, False)


def test_a_router_with_an_expired_certificate_reports_it_and_connects_after_renewal(host: TappedHost) -> None:
    folder = host.ca.issue("late", "read", begins=datetime.now(UTC) - timedelta(400))
    with blocking.open_router(host.endpoint, certificates=folder, timeout_seconds=60) as router:

        def says_why() -> bool:
            with pytest.raises(Unavailable) as refused:
                router.get(b"ready", timeout_seconds=0.3)
            return "has expired" in f"{refused.value} {refused.value.__cause__}"

        eventually(says_why)
        host.ca.issue("late", "read")
        assert router.get(b"ready") == b""


def test_status_shows_a_new_certificate_and_warns(host: TappedHost, capsys: pytest.CaptureFixture[str]) -> None:
    begins = datetime.now(UTC) - timedelta(350)
    host.ca.issue("host-1", "host", host=1, begins=begins)
    eventually(lambda: "renew it" in host.log.read_text())
    status = ["status", f"--endpoint={host.endpoint}", f"--certificates={host.admin}"]
    assert run(status) == 0
    said = capsys.readouterr()
    assert str((begins + timedelta(365)).date()) in said.out
    assert "renew the certificate of host 1" in said.err
    assert run([*status, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["tls"][0]["warning"]
    assert run(["health", *status[1:]]) == 0
    assert re.search(r"host 1: the certificate \S+ expires on", capsys.readouterr().out)
    assert run(["certificates", "show", str(host.ca.folder)]) == 1
    assert run(["certificates", "init", "--dir", str(host.ca.folder)]) == 1
    assert {path.stat().st_mode & 0o777 for path in host.ca.folder.rglob("*.key")} == {0o600}


@pytest.mark.parametrize("role", ["", "host", "learner", "read", "write", "admin"])
def test_each_http_route_is_authorized_by_role_and_prefix(host: TappedHost, role: str) -> None:
    is_client = role in ("read", "write", "admin")
    folder = role and host.ca.issue("web", role, host=0 if is_client else 7, prefix=b"shop/" if is_client else b"")
    for route in ROUTES:
        for key in (f"shop%2F{role}", "bank"):
            query = [f"{each.name}=5" for each in route.parameters if each.is_required]
            query += [f"prefix={key}" for each in route.parameters if each.name == "prefix"]
            path = re.sub(r"{\w+}", key, route.path) + "?" + "&".join(query)
            may = is_client and "bank" not in path and (route.method == "GET" or role != "read")
            status, body = host.https(folder or None, route.method, path)
            assert status != 400, body
            assert (status != 403) == (may or route.path in ("/healthz", "/readyz")), (route.method, path, body)
    assert host.https(folder or None, "PUT", "/v1/kv/shop/%7Bbank%7D?lock=bank&fencing=1")[0] == 403


def test_every_key_of_an_http_batch_must_be_allowed(host: TappedHost) -> None:
    writer = host.ca.issue("batcher", "write", prefix=b"shop/")
    body = b'{"operations": [{"op": "delete", "key": "shop/{a}"}, {"op": "check", "key": "%s{a}b", "if_absent": true}]}'
    assert host.https(writer, "POST", "/v1/batch", body % b"shop/")[0] == 200
    assert host.https(writer, "POST", "/v1/batch", body % b"bank/")[0] == 403


def test_roles_and_prefixes_apply_to_the_status_page(host: TappedHost) -> None:
    reader = host.ca.issue("viewer", "read", prefix=b"shop/")
    for folder in (None, host.ca.issue("no-reader", "learner", host=8)):
        assert {host.https(folder, "GET", route.path.format(file="main.js"))[0] for route in UI_ROUTES} == {403}
    for prefix, status in (("shop/", 200), ("bank/", 403), ("", 403)):
        assert host.https(reader, "GET", f"/ui/api/locks?prefix={prefix}")[0] == status
    data = json.loads(host.https(reader, "GET", "/ui/api/cluster")[1])
    assert (data["viewer"], data["prefixes"]) == ({"cluster": "prod", "role": "read"}, [{"prefix": "shop/"}])
    assert data["placement"] == {"error": "your certificate needs the admin role"}
    eventually(lambda: b"the gateway's certificate needs" in host.https(host.admin, "GET", "/ui/api/cluster")[1])


def test_the_gateway_carries_large_values_and_refuses_plain_text(host: TappedHost) -> None:
    assert host.https(host.admin, "PUT", "/v1/kv/large", SECRET * 40_000)[0] == 200
    assert host.https(host.admin, "GET", "/v1/kv/large") == (200, SECRET * 40_000)
    with closing(http.client.HTTPConnection(LOOPBACK, host.http, timeout=60)) as line:
        line.request("GET", "/v1/kv/large")
        assert b"requires TLS and got plain text" in line.getresponse().read()
    assert "Traceback" not in host.log.read_text()


@pytest.mark.parametrize("partitioning", ["hash", "range"])
def test_all_calls_work_below_a_prefix_and_none_outside(partitioning: Any) -> None:
    with testing.cluster(hosts=1, learners=1, partitioning=partitioning, tls=True) as cluster:
        folder = Authority(cluster.data_dir / "certificates").issue("shop", "write", prefix=b"shop/")
        with blocking.open_router(cluster.endpoints, certificates=folder, timeout_seconds=60) as router:
            with router.watch(prefix=b"shop/") as own:
                with pytest.raises(PermissionDenied), router.watch(prefix=b"bank/") as foreign:
                    next(iter(foreign))
                router.put(b"shop/a", b"1")
                assert next(iter(own)).key == b"shop/a"
            assert router.add(b"shop/a", 1) == 2
            assert list(router.scan(prefix=b"shop/")) == [(b"shop/a", b"2")]
            for name in (b"shop/stock", b"shop/{stock}"):
                with router.lock(name) as lease:
                    assert lease.fencing
            for call in (
                router.get,
                router.delete,
                lambda key: list(router.scan(prefix=key)),
                lambda key: router.lock(key).__enter__(),
            ):
                with pytest.raises(PermissionDenied, match="outside its prefix"):
                    call(b"shop")


def test_three_rolling_restarts_move_a_cluster_to_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ca, plain_command = Authority.create(tmp_path, "prod"), Layout.command_of
    admin = ca.issue("ops", "admin")

    def command_of(layout: Layout, place: LocalNode, data_dir: Path) -> tuple[str, ...]:
        folder = ca.issue(place.name, "host", host=place.host)
        return *plain_command(layout, place, data_dir), "--certificates", str(folder), "--tls", mode

    def plain_connections() -> list[int]:
        replies = [each for each in router.status() if isinstance(each, StatusReply)]
        return [dict(reply.counters).get("plain_connections", -1) for reply in replies]

    with testing.cluster(shards=1) as cluster:
        monkeypatch.setattr(Layout, "command_of", command_of)
        for mode, certificates in (("allow", False), ("prefer", admin), ("require", admin)):
            with blocking.open_router(cluster.endpoints, certificates=certificates, timeout_seconds=60) as router:
                for number in (1, 2, 3):
                    cluster.kill(number)
                    total = router.add(b"restarts", 1)  # Succeeds only if the other two hosts can communicate.
                    cluster._launch(number)
                    eventually(lambda: len(plain_connections()) == 3)
                if mode == "allow":
                    eventually(lambda: min(plain_connections(), default=0) >= 3)
                else:
                    eventually(lambda: plain_connections() == [0, 0, 0])
        assert total == 9
        with blocking.open_router(cluster.endpoints) as router:
            eventually(lambda: all("requires TLS" in str(each) for each in router.status()))


def test_the_placement_coordinator_and_forced_recovery_work_over_tls() -> None:
    with testing.cluster(shards=1, tls=True, config={"planner": {"settle_ms": 100}}) as cluster:
        target = [f"--endpoint={cluster.endpoint}", f"--certificates={cluster.certificates}", "--timeout=60"]

        def has_stepped() -> bool:
            return any("planner-step " in cluster.log_of(number) for number in cluster.pids)

        # Wait until the shard is back at its preferred leader. That needs no planner step, and only one host may be in
        # maintenance.
        eventually(lambda: cluster.leader() == 1, within_seconds=120)
        assert run(["away", "1", "--for", "10m", *target]) == 0
        eventually(has_stepped, within_seconds=120)
        lost = sorted({1, 2, 3} - {cluster.leader()})
        for number in lost:
            cluster.kill(number)
        eventually(lambda: run(["recover", "--lost", ",".join(map(str, lost)), *target]) == 0)
        assert run(["put", "after", "1", *target]) == 0


@pytest.mark.parametrize("role", ["read", "write"])
def test_a_starving_read_only_transaction_works_with_a_restricted_certificate(host, role):
    folder = host.ca.issue(f"audit-{role}", role, prefix=b"{shop}/")

    def audit(transaction):
        transaction.get(b"{shop}/a")
        attempts.append(None)
        if len(attempts) < 3:
            rival.put(b"{shop}/a", b"")

    attempts = []
    with (
        blocking.open_router(host.endpoint, certificates=host.admin, timeout_seconds=60) as rival,
        blocking.open_router(host.endpoint, certificates=folder, timeout_seconds=60) as router,
    ):
        router.transact(audit)
    assert len(attempts) == 3
