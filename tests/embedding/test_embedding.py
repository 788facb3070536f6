"""``open_local`` and ``open_host`` on real processes. The slower scenarios are in the stage ``frameworks``."""

import json
import os
import signal
import socket
import subprocess
import sys

import anyio
import pytest

import shardraft
from shardraft import HostFailed, open_host, open_local
from shardraft.embedding import attachment, supervisor
from shardraft.embedding.directory import Directory, locked
from shardraft.embedding.options import with_argument_names
from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.platform.processes import process_exists
from shardraft_router.blocking import Stale, open_router
from tests.embedding.processes import status
from tests.eventually import eventually
from tests.machines.simulated import Table
from tests.ports import reserve_port


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with open_local(tmp_path_factory.mktemp("local") / "my données", timeout_seconds=60) as opened:
        yield opened


@pytest.fixture
def address():
    return f"127.0.0.1:{reserve_port()}"


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_event_loops_share_the_host_and_errors_propagate_unwrapped(store, backend):
    async def main():
        async with open_local(store.host.path) as router:
            await router.put(b"loop", backend.encode())
            raise KeyError

    pid = store.host.pid
    with pytest.raises(KeyError):
        anyio.run(main, backend=backend)
    assert (store.get(b"loop"), store.host.pid) == (backend.encode(), pid)


def test_a_killed_host_restarts_with_its_data(store):
    assert store.add(b"count") == 1
    os.kill(store.host.pid, signal.SIGKILL)
    assert store.add(b"count") == 2


def test_a_local_store_is_private(store):
    with open_router(store.host.endpoint, timeout_seconds=1) as stranger, pytest.raises(ShardraftError):
        stranger.put(b"stranger", b"")
    assert store.get(b"stranger") is None
    assert (store.host.path / "certificates").stat().st_mode & 0o077 == 0


def test_conflicting_options_are_refused(store, address):
    path = store.host.path
    with pytest.raises(InvalidArgument, match="created with shards=1, not shards=2"):
        open_local(path, shards=2).get(b"key")
    with pytest.raises(InvalidArgument, match="created with open_local, not open_host as a voter"):
        open_host(path, id=1, listen=address, peers={1: address}).start()
    with pytest.raises(InvalidArgument, match="standalone host"):
        open_local(path / "host").start()
    assert store.put(b"still", b"open")


@pytest.mark.slow
def test_starting_a_host_on_the_files_of_another_account_is_logged(tmp_path, monkeypatch, caplog):
    owner = os.geteuid()
    with open_local(tmp_path / "store"):
        assert "chown" not in caplog.text
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with open_local(tmp_path / "store"):
        assert f"chown -R {owner} {tmp_path.resolve() / 'store'}" in caplog.text


def test_a_version_mismatch_is_logged(store, monkeypatch, caplog):
    open_local(store.host.path).start().close()
    assert "upgrade" not in caplog.text
    monkeypatch.setattr(attachment, "__version__", "9.9")
    open_local(store.host.path).start().close()
    assert f"runs shardraft {shardraft.__version__}, but this process has 9.9" in caplog.text


@pytest.mark.slow
def test_data_survives_a_killed_user_a_move_and_the_loss_of_its_port(tmp_path):
    program = "import os, shardraft; shardraft.open_local('old').put(b'k', b'v'); os.kill(os.getpid(), 9)"
    environment = os.environ | {"PYTHONOPTIMIZE": "1", "SHARDRAFT_HOST_NO_BOOTSTRAP": "true"}
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, env=environment, timeout=120).returncode == -9
    eventually(lambda: status(tmp_path / "old").state == "stopped")
    path = (tmp_path / "old").rename(tmp_path / "new")
    assert (path / "host.log").read_text().endswith("stopped host=1\n")
    port = int(json.loads((path / "options.json").read_text())["endpoint"].split(":")[1])
    with socket.create_server(("127.0.0.1", port)), open_local(path) as reopened:
        assert reopened.get(b"k") == b"v"
        pid = reopened.host.pid
    assert not process_exists(pid)
    with pytest.raises(RuntimeError, match="closed"):
        reopened.get(b"k")


@pytest.mark.slow
def test_a_disk_failure_is_reported_and_not_restarted(tmp_path):
    with (
        open_local(tmp_path) as failing,
        failing.machine("table", Table) as table,
        failing.open_replica("flags/", Stale()) as flags,
    ):
        os.kill(failing.host.pid, signal.SIGBUS)  # This is how the kernel reports a bad sector in a mapped file.
        eventually(lambda: status(tmp_path).state == "failed")

        def failure():
            with pytest.raises(ShardraftError) as caught:
                failing.get(b"key", timeout_seconds=0.1)
            return caught.type is HostFailed and str(caught.value)

        assert "check the disk, and restore a backup" in eventually(failure)
        assert failing.host.pid is None
        assert (flags.get("flags/a"), flags.get_many(["flags/a"]), flags.get_all()) == (None, {}, {})
        assert flags.age_seconds > 0
        assert table.query(lambda state: state.writes, Stale()) == 0
        with pytest.raises(HostFailed):
            table.do(Table.set, 1, 1, timeout_seconds=0.1)
    assert (tmp_path / "host.log").read_text().count(" starting ") == 1


@pytest.mark.slow
def test_a_failed_start_reports_the_reason(tmp_path, address):
    with pytest.raises(InvalidArgument, match="peers must name this host too"):
        open_host(tmp_path, id=2, listen=address, peers={1: address}).start()
    with socket.create_server(("127.0.0.1", int(address.split(":")[1]))):
        host = open_host(tmp_path, id=1, listen=address, peers={1: address})
        with pytest.raises(HostFailed, match=f"cannot listen on {address}"):
            host.start()


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("notes.txt", "", "contains other files"),
        ("options.json", "[", "is damaged"),
        ("options.json", '{"format": 2}', "upgrade shardraft"),
    ],
)
def test_an_unusable_directory_is_refused(tmp_path, name, text, message):
    (tmp_path / name).write_text(text)
    with pytest.raises(InvalidArgument, match=message):
        open_local(tmp_path).start()
    with pytest.raises(HostFailed, match="must be a writable directory"):
        open_local(tmp_path / name).start()
    assert (tmp_path / name).read_text() == text


def test_invalid_arguments_are_refused_before_anything_starts(tmp_path, address):
    with pytest.raises(InvalidArgument, match="exactly one of"):
        open_host(tmp_path, id=1, listen=address)
    with pytest.raises(TypeError, match="mapping"):
        open_host(tmp_path, id=1, listen=address, peers=[address])
    with pytest.raises(InvalidArgument, match="listen: "):
        open_host(tmp_path, id=1, listen="7400", join=address)
    with pytest.raises(InvalidArgument, match="path is empty"):
        open_local("")


def test_a_frozen_program_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(HostFailed, match="frozen"):
        open_local(tmp_path).start()


def test_a_new_user_waits_for_a_stopping_host_until_its_timeout(tmp_path):
    directory = Directory(tmp_path)
    directory.start_lock.touch()
    with locked(directory.alive_lock), pytest.raises(HostFailed, match=r"start_timeout_seconds=0\.05"):
        open_local(tmp_path, start_timeout_seconds=0.05).start()


def test_errors_name_arguments_but_keep_paths_and_commands():
    kept = "/a/--b-c: run shardraft shrink --data-dir DIR, "
    assert with_argument_names(kept + "or add --rejoin-if-empty") == kept + "or add rejoin_if_empty"


def test_the_supervisor_rotates_the_log_and_kills_a_host_that_does_not_stop(tmp_path):
    host = "trap '' TERM; seq 1000; echo 'TZ info started'; read line"
    program = (
        f"import {supervisor.__name__} as s; s.LOG_BYTES_MAX, s.STOP_SECONDS_MAX = 1000, 0.01; "
        f"d = s.Directory(s.Path('.')); s.Supervisor(d, s.open_lock(d.alive_lock), ['sh', '-c', {host!r}]).run()"
    )
    with locked(Directory(tmp_path).users_lock, shared=True):
        process = subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path)
        eventually(lambda: status(tmp_path).state == "running")
    assert process.wait(30) == 0
    assert [log.stat().st_size <= 1000 for log in tmp_path.glob("host.log*")] == [True, True]
