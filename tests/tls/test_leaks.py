"""A real host with its gateway after a leak: connections close, and the log and the health verdict say who and why."""

import json
import shutil
import socket
import ssl
import subprocess
from contextlib import ExitStack, suppress

import anyio
import pytest

from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft.local.layout import LOOPBACK, SHARDRAFT
from shardraft.requests.revocation_gauges import OF_GATEWAY
from shardraft.tls.authority import Authority
from shardraft.tls.credentials import Credentials
from shardraft_router import blocking, open_router
from tests.eventually import eventually
from tests.ports import reserve_port
from tests.tls.test_clusters import TappedHost

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    with ExitStack() as stack:
        yield TappedHost(tmp_path_factory.mktemp("leaks"), stack)


def lines_with(host, *words):
    return [line for line in host.log.read_text().splitlines() if all(word in line for word in words)]


def is_refused_as_revoked(router):
    try:
        router.get(b"ready", timeout_seconds=0.3)
    except ShardraftError as error:
        return "is revoked" in str(error)
    return False


def test_hosts_and_gateways_disconnect_and_name_a_revoked_client(host):
    folder = host.ca.issue("leaked", "read")
    credentials = Credentials(folder)
    with (
        blocking.open_router(host.endpoint, certificates=folder, timeout_seconds=60) as router,
        credentials.dialing.wrap_socket(socket.create_connection((LOOPBACK, host.http), 60)) as watch,
    ):
        assert router.get(b"ready") == b""
        watch.sendall(b"GET /v1/watch/ready HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert b" 200 " in watch.recv(4096)
        host.ca.revoke([host.ca.current_serial("leaked")])
        holder = f"name=leaked serial={credentials.certificate.serial}"
        eventually(lambda: lines_with(host, "connection-refused", holder, LOOPBACK, "is revoked"))
        eventually(lambda: lines_with(host, "caller-refused", holder, LOOPBACK, "is revoked"))
        with suppress(ConnectionError, ssl.SSLError):
            while watch.recv(4096):
                pass
        eventually(lambda: is_refused_as_revoked(router))
    assert host.https(folder, "GET", "/v1/kv/ready")[0] == 403
    assert host.https(host.admin, "GET", "/v1/kv/ready")[0] == 200


@pytest.mark.parametrize(
    ("face", "scheme"), [("trio", ""), ("asyncio", "http://"), ("blocking", ""), ("blocking", "http://")]
)
def test_a_router_leaves_a_revoked_host_that_keeps_serving(host, tmp_path, caplog, face, scheme):
    copy = Authority(shutil.copytree(host.ca.folder, tmp_path / "ca"))
    options = {"certificates": copy.folder / "ops", "timeout_seconds": 60}

    async def stay_idle():
        async with open_router(scheme + host.endpoint, **options) as router:
            await router.get(b"ready")
            copy.revoke([copy.current_serial("host-1")])
            await anyio.to_thread.run_sync(eventually, lambda: "host/1 is revoked" in caplog.text)
            with pytest.raises(ShardraftError, match="is revoked"):
                await router.get(b"ready", timeout_seconds=0.3)

    if face == "blocking":
        with blocking.open_router(scheme + host.endpoint, **options) as router:
            router.get(b"ready")
            copy.revoke([copy.current_serial("host-1")])
            eventually(lambda: is_refused_as_revoked(router))
    else:
        anyio.run(stay_idle, backend=face)


def test_a_blocking_router_that_only_watches_leaves_a_revoked_host(host, tmp_path, caplog, monkeypatch):
    # The check must not depend on the polls of the send queues, which need traffic.
    monkeypatch.setattr("shardraft_router.runtime.driver.UNPOLLED_BYTES_MAX", 1 << 30)
    copy = Authority(shutil.copytree(host.ca.folder, tmp_path / "ca"))
    with (
        blocking.open_router(host.endpoint, certificates=copy.folder / "ops", timeout_seconds=60) as router,
        router.watch(prefix=b"ready"),
    ):
        copy.revoke([copy.current_serial("host-1")])
        eventually(lambda: "host/1 is revoked" in caplog.text)


def test_a_gateway_reports_a_vanished_list_itself_and_through_its_host(host):
    def reasons():
        return [each["reason"] for each in json.loads(host.https(host.admin, "GET", "/v1/health")[1])["findings"]]

    host.ca.revoke([1])
    # The host reads its gateway's files on a timer, and cannot miss a list that it has never loaded.
    with blocking.open_router(host.endpoint, certificates=host.admin, timeout_seconds=60) as router:
        eventually(lambda: dict(router.status()[0].counters).get(f"{OF_GATEWAY}revocation_list_timestamp_seconds"))
    eventually(lambda: not reasons())
    (host.ca.folder / "gateway" / "ca.crl").unlink()
    eventually(
        lambda: [each.partition(": the rev")[0] for each in reasons()] == ["host 1: its gateway", "this gateway"]
    )
    assert b"\nshardraft_gateway_certificate_warning 1" in host.https(host.admin, "GET", "/metrics")[1]
    host.ca.revoke([2])
    eventually(lambda: not reasons())


def test_changes_backups_and_refusals_are_logged_with_the_name_and_no_value(host, tmp_path):
    alice, bob = host.ca.issue("alice", "admin"), host.ca.issue("bob", "read")
    for command in (["backup", str(tmp_path / "b")], ["hosts"], ["plan", "--off"], ["plan", "--on"], ["compact"]):
        assert run([*command, f"--endpoint={host.endpoint}", f"--certificates={alice}"]) == 0
    assert run(["put", "key", "confidential", f"--endpoint={host.endpoint}", f"--certificates={bob}"]) != 0
    assert host.https(bob, "PUT", "/v1/kv/key", b"confidential")[0] == 403
    eventually(
        lambda: lines_with(host, "request-denied", "name=bob") and lines_with(host, "caller-refused", "name=bob")
    )
    audited = lines_with(host, "admin-request")
    assert audited == lines_with(host, "name=alice", f"remote={LOOPBACK}:")
    assert sorted(line.partition("action=")[2].partition(" remote=")[0] for line in audited) == [
        'backup details=""',
        'change-settings details="planner off"',
        'change-settings details="planner on"',
        'compact details="shard 1"',
        'compact details="shard 2"',
    ]
    assert not lines_with(host, "confidential")


def test_hosts_and_gateways_restart_with_the_list_of_a_ca_that_has_left_their_directories(tmp_path):
    with ExitStack() as stack:
        host = TappedHost(tmp_path, stack)

        def start(command):
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.terminate)

        def is_serving():
            with suppress(ConnectionError):
                return host.https(host.admin, "GET", "/v1/kv/ready")[0] == 200

        former = Authority.create(tmp_path / "former", "prod")
        folders = [host.ca.folder / name for name in ("host-1", "gateway")]
        for folder in folders:
            with (folder / "ca.crt").open("ab") as trusted:
                trusted.write((former.folder / "ca.crt").read_bytes())
            shutil.copy(former.revoke([1]), folder)
        eventually(lambda: len(list(tmp_path.glob("data/*.crl"))) == 2)
        host.process.terminate()
        host.process.wait()
        for folder in folders:
            shutil.copy(host.ca.folder / "ca.crt", folder)
        (tmp_path / "separate").mkdir()
        for path in tmp_path.glob("data/gateway-revoked*"):
            shutil.copy(path, tmp_path / "separate")
        start(host.process.args)
        eventually(is_serving)
        host.http = reserve_port()
        options = [f"--http={LOOPBACK}:{host.http}", f"--endpoint={host.endpoint}", f"--certificates={folders[1]}"]
        start([*SHARDRAFT, "gateway", *options, f"--data-dir={tmp_path / 'separate'}"])
        eventually(is_serving)


def test_a_host_and_its_gateway_readmit_nobody_after_a_restart_without_the_list(tmp_path):
    with ExitStack() as stack:
        host = TappedHost(tmp_path, stack)
        leaked = host.ca.issue("leaked", "read")
        host.ca.revoke([host.ca.current_serial("leaked")])
        eventually(lambda: len(list(tmp_path.glob("data/*.crl"))) == 2)
        for path in host.ca.folder.glob("*/ca.crl"):
            path.unlink()
        host.process.terminate()
        host.process.wait()
        restarted = subprocess.Popen(host.process.args, stderr=stack.enter_context(host.log.open("wb")))
        stack.callback(stack.enter_context(restarted).terminate)
        eventually(lambda: lines_with(host, "certificate-warning host=1", "is missing from"))
        with blocking.open_router(host.endpoint, certificates=leaked) as router:
            eventually(lambda: is_refused_as_revoked(router))
        assert host.https(leaked, "GET", "/v1/kv/ready")[0] == 403
        assert host.https(host.admin, "GET", "/v1/kv/ready")[0] == 200
        (of_gateway, *_) = eventually(lambda: [each for each in lines_with(host, "is missing") if "host=1" not in each])
        assert "certificate-warning reason=" in of_gateway


@pytest.mark.parametrize("processes", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_a_separate_gateway_with_a_data_directory_readmits_nobody_after_a_restart(
    host, tmp_path, monkeypatch, processes
):
    ca = Authority(shutil.copytree(host.ca.folder, tmp_path / "ca"))
    leaked = ca.issue("leaked", "read")
    ca.revoke([ca.current_serial("leaked")])
    monkeypatch.setattr(host, "http", reserve_port())
    options = [f"--http={LOOPBACK}:{host.http}", f"--endpoint={host.endpoint}", f"--data-dir={tmp_path / 'data'}"]
    options.append(f"--processes={processes}")

    def status(folder):
        with suppress(ConnectionRefusedError):
            return host.https(folder, "GET", "/v1/kv/ready")[0]

    for _ in range(2):
        with ExitStack() as stack:
            gateway = subprocess.Popen([*SHARDRAFT, "gateway", *options, f"--certificates={ca.folder / 'gateway'}"])
            stack.callback(stack.enter_context(gateway).kill)
            eventually(lambda: status(host.admin) == 200)
            assert status(leaked) == 403
            eventually((tmp_path / "data" / "gateway-revoked.crl").exists)
        (ca.folder / "gateway" / "ca.crl").unlink(missing_ok=True)


def test_the_gateway_of_a_host_at_its_connection_limit_becomes_ready(tmp_path):
    (tmp_path / "config.toml").write_text("[limits]\nconnections_max = 1\n")
    with ExitStack() as stack:
        host = TappedHost(tmp_path, stack, f"--config={tmp_path / 'config.toml'}")
        # Either this router or the gateway's connection to the advertised address takes the only general connection.
        stack.enter_context(blocking.open_router(host.endpoint, certificates=host.admin)).get(b"ready")
        eventually(lambda: host.https(None, "GET", "/readyz")[0] == 200)
