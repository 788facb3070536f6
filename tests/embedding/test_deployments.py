"""Local stores in short programs, containers and deployments, on real processes."""

import errno
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from shardraft import HostFailed, __version__, open_host, open_local
from shardraft.embedding import attachment, ports
from shardraft.embedding.directory import Directory, Status
from shardraft.errors import ShardraftError
from shardraft.platform.processes import process_exists
from shardraft.tls.authority import Authority
from shardraft_router.blocking import open_router
from tests.embedding.processes import kill_host_and_supervisor, status, wait_for_new_host
from tests.eventually import eventually
from tests.upgrade.released import LEVELS, unpack

pytestmark = pytest.mark.slow

USER = """
import sys
sys.path += sys.argv[2:]
import shardraft
with shardraft.open_local(sys.argv[1], timeout_seconds=60) as store:
    print(store.add("count"), flush=True)
    for _ in sys.stdin:
        print(store.add("count"), flush=True)
"""


@contextmanager
def other_user(python, path, *module_path, pythonpath=""):
    """Run a program that opens the store and increments a counter. Yields a function that increments it again."""
    command = [python, "-P", "-c", USER, path, *module_path]
    environment = os.environ | {"PYTHONPATH": pythonpath}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, bufsize=0) as user:

        def add():
            user.stdin.write(b"\n")
            return int(user.stdout.readline())

        assert user.stdout.readline()
        yield add
    assert user.returncode == 0


def contents(path):
    return {each: each.is_file() and (each.stat().st_mtime_ns, each.read_bytes()) for each in path.rglob("*")}


def over_tls(store, key):
    certificates = store.host.path / "certificates/admin"
    with open_router(store.host.endpoint, certificates=certificates, timeout_seconds=60) as router:
        return router.get(key)


def test_a_store_opens_whatever_its_path_and_certificates_and_counts_the_time_while_closed(tmp_path):
    path = tmp_path / ("long" * 40) / os.fsdecode(b"caf\xe9" if sys.platform == "linux" else b"cafe")
    (path / "certificates").mkdir(parents=True)
    (path / "start.lock").touch()
    future = datetime.now(UTC) + timedelta(days=9)
    authority = Authority.create(path / "certificates", "local", begins=future)
    authority.issue("host", "host", host=1, begins=future)
    issued_before = shutil.copytree(authority.issue("admin", "admin"), tmp_path / "admin")
    with open_local(path) as store:
        store.put("short", b"value", ttl_seconds=1000)
        store.put("long", b"value", ttl_seconds=5000)
        assert (path / "socket").stat().st_mode & 0o777 == 0o700
        assert (path / "socket/host").is_socket()
        assert over_tls(store, "long") == b"value"
        shutil.copy(path / "certificates/ca.crt", issued_before)
        with open_router(store.host.endpoint, certificates=issued_before) as router:
            assert router.get("long") == b"value"
        endpoint = store.host.endpoint
    assert not (path / "socket").exists()
    record = json.loads((path / "host/clock.json").read_text())
    (path / "host/clock.json").write_text(json.dumps(record | {"boot_us": record["boot_us"] - 2000 * 10**6}))
    with open_local(path) as store:
        assert store.get("short") is None
        assert 2000 < store.read("long").ttl_seconds < 3000
        assert store.host.endpoint == endpoint


def test_the_port_stays_while_there_are_users_and_calls_do_not_need_it(tmp_path):
    with open_local(tmp_path, timeout_seconds=60) as store:
        endpoint, before = store.host.endpoint, status(tmp_path)
        os.kill(before.pid, signal.SIGKILL)
        eventually(lambda: not process_exists(before.pid))
        assert ports.reserve_port(endpoint) is None
        assert store.add("count") == 1
        kill_host_and_supervisor(tmp_path)
        with socket.socket(fileno=eventually(lambda: ports.reserve_port(endpoint))) as squatter:
            assert store.add("count") == 2
            squatter.setblocking(False)
            with pytest.raises(BlockingIOError):
                squatter.accept()
        assert over_tls(store, "count") == b"2"
        assert json.loads((tmp_path / "options.json").read_text())["endpoint"] == endpoint


def test_of_two_stores_that_remember_a_port_one_gets_another(monkeypatch):
    first, held = ports.reserve_any_port("")
    second, other = ports.reserve_any_port(first)
    os.close(held)
    os.close(other)
    assert first != second

    def without_loopback(port):
        raise OSError(errno.EADDRNOTAVAIL, "no such address")

    monkeypatch.setattr(ports, "_listen", without_loopback)
    assert ports.reserve_any_port(first) == (first, None)


@pytest.mark.parametrize("part", ["", "host"])
def test_a_copy_that_replaces_an_open_store_is_never_touched(tmp_path, part):
    live, copy = tmp_path / "store", tmp_path / "copy"
    with open_local(live, timeout_seconds=1) as store:
        store.put("key", b"before", timeout_seconds=60)
        shutil.copytree(live, copy, ignore=shutil.ignore_patterns("socket"))
        before = status(live)
        (live / part).rename(tmp_path / "old")
        (copy / part).rename(live / part)
        untouched = contents(live / part)
        os.kill(before.pid, signal.SIGKILL)
        eventually(lambda: status(live if part else tmp_path / "old").state == "failed")
        with pytest.raises(ShardraftError):
            store.put("key", b"after")
        with pytest.raises(HostFailed, match="was moved or replaced while it was open"):
            store.host.check()
    assert contents(live / part) == untouched


def test_a_host_that_waits_for_its_cluster_keeps_to_the_directory_that_it_opened(tmp_path, monkeypatch):
    monkeypatch.setattr(Directory, "why_replaced", lambda _: "")  # The application would stop the host once it notices.
    live = tmp_path / "learner"
    (parent, held), (own, other) = ports.reserve_any_port(""), ports.reserve_any_port("")
    os.close(other)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(open_host(live, id=101, listen=own, parents=parent).start)
        with socket.socket(fileno=held) as silent_parent:
            silent_parent.settimeout(60)
            silent_parent.accept()[0].close()  # The learner has asked for the cluster id, and has no data yet.
            live.rename(tmp_path / "old")
            live.mkdir()
        with open_host(tmp_path / "voter", id=1, listen=parent, peers={1: parent}, shards=1):
            starting.result().close()
    assert not any(live.iterdir())


def test_a_release_that_only_sys_path_finds_starts_the_host_and_may_be_removed(tmp_path):
    path, release = tmp_path / "store", tmp_path / "release"
    venv.create(release, symlinks=True)
    with other_user(release / "bin/python", path, *filter(None, sys.path)):
        store = open_local(path, timeout_seconds=60).start()
    with store:
        shutil.rmtree(release)
        os.kill(pid := store.host.pid, signal.SIGKILL)
        assert store.add("count") == 2
        wait_for_new_host(path, pid)


def test_programs_of_the_last_release_and_of_this_version_share_its_host(tmp_path):
    if reason := unpack(tmp_path, list(LEVELS)[-1]):
        pytest.skip(reason)
    path, pythonpath = tmp_path / "store", os.pathsep.join([str(tmp_path), str(tmp_path / "router")])
    with other_user(sys.executable, path, pythonpath=pythonpath) as add, open_local(path, timeout_seconds=60) as store:
        assert (store.add("count"), status(path).has_socket) == (2, True)
        assert status(path).version != __version__
        kill_host_and_supervisor(path)
        eventually(lambda: store.host.check() or status(path).version == __version__)
        assert (store.add("count"), add()) == (3, 4)


@pytest.mark.parametrize(
    ("reason", "is_retried"),
    [
        ("cannot start the host process: [Errno 2] No such file or directory", True),
        ("state, format: this data directory is raised to feature level 3, this program knows 2", True),
        ("the disk fails", False),
    ],
)
def test_a_user_tries_once_where_the_release_of_another_has_failed(tmp_path, monkeypatch, reason, is_retried):
    launches = []
    monkeypatch.setattr(attachment, "_start_supervisor", lambda *arguments: launches.append(arguments) or 2**30)
    monkeypatch.setattr(attachment.Attachment, "why_unusable", lambda self: "")
    user = attachment.Attachment(tmp_path, {"kind": "local"})
    user.endpoint, user._users = "127.0.0.1:0", -1
    monkeypatch.setattr(attachment, "reserve_port", lambda endpoint: None)
    for _ in range(2):
        user.directory.write_status(Status("failed", reason=reason))
        with suppress(HostFailed):
            user.check()
    assert len(launches) == is_retried


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")
def test_an_application_that_adopts_orphans_gets_no_zombies_and_keeps_its_own_children(tmp_path):
    program = """
import ctypes, os, shardraft, subprocess, sys
from tests.eventually import eventually
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: orphans become children, as they do of PID 1.
def has_children():
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True
own = subprocess.Popen(["sh", "-c", "exit 7"])
shardraft.open_local(sys.argv[1]).start().close()
assert own.wait() == 7 and not has_children()
with subprocess.Popen([sys.executable, "-c", *sys.argv[2:]], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
    user.stdout.readline()
    shardraft.open_local(sys.argv[1]).start().close()
eventually(lambda: not has_children())
"""
    command = [sys.executable, "-c", program, tmp_path, USER, tmp_path]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=120)
