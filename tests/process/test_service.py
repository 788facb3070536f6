"""A host under a service manager: notifications, SIGHUP and environment variables."""

import shutil
import signal
import socket

import pytest

from shardraft.cli import main
from shardraft_router.blocking import open_router
from tests.process.cluster import free_endpoint
from tests.process.server_process import ServerProcess


@pytest.fixture
def host(tmp_path):
    address = free_endpoint()
    process = ServerProcess("host", 1, address, tmp_path / "data", f"--peer=1={address}", "--shards=1")
    process.forks = False
    yield process
    process.destroy()


@pytest.mark.slow
def test_a_host_notifies_its_manager_and_reloads_certificates_on_sighup(host, tmp_path, monkeypatch):
    pki = tmp_path / "pki"
    for words in (["init"], ["host", "1"], ["client", "ops", "--role=admin"]):
        assert main.run(["certificates", *words, f"--dir={pki}"]) == 0
    monkeypatch.setenv("SHARDRAFT_HOST_CERTIFICATES", str(pki / "host-1"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")  # The kernel picks an abstract address.
        manager.settimeout(60)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + manager.getsockname()[1:].decode())
        host.start()
        assert manager.recv(100) == b"READY=1"
        host.wait_for_event("certificates-loaded")
        host.events.clear()
        host.send_signal(signal.SIGHUP)
        host.wait_for_event("certificates-loaded")

        (pki / "host-1" / "tls.key").write_text("half a key")
        host.send_signal(signal.SIGHUP)
        host.wait_for_event("certificate-warning", reason="cannot be used")
        with open_router(str(host.endpoint), certificates=pki / "ops") as router:
            assert router.put(b"key", b"value")
        assert host.stop() == 0
        assert manager.recv(100) == b"STOPPING=1"


@pytest.mark.slow
def test_a_missing_manager_a_misspelt_variable_and_sighup_without_tls_are_only_logged(host, tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "missing"))
    monkeypatch.setenv("SHARDRAFT_HOST_DOMIAN", "rack-1")
    host.start()
    host.wait_for_event("unknown-variable-ignored", advice="SHARDRAFT_HOST_DOMAIN")
    host.wait_for_event("notify-failed")
    host.send_signal(signal.SIGHUP)
    host.wait_for_event("nothing-to-reload")
    assert host.stop() == 0
    assert [event["event"] for event in host.events].count("started") == 1


@pytest.mark.slow
def test_a_host_follows_its_renamed_directory_and_stops_when_that_is_deleted(host, tmp_path):
    host.start()
    host.wait_for_event("started", data_dir=str(host.data_dir))
    with open_router(str(host.endpoint)) as router:
        router.put(b"before", b"1")
        moved = host.data_dir.rename(tmp_path / "moved")
        host.data_dir.mkdir()
        for number in range(12):
            router.put(b"%d" % number, bytes(200_000))
        shutil.rmtree(moved / "state")
        host.wait_for_event("failed", reason=f"{host.data_dir}/state was deleted or moved")
    assert host.exit_code() == 1
    assert not list(host.data_dir.iterdir())
