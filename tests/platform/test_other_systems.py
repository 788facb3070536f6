"""The clients and a local cluster work without Linux-only calls."""

import errno
import fcntl
import os
import select
import socket
import subprocess
import sys
import urllib.request
from unittest.mock import Mock

import pytest

from shardraft import HostFailed, open_local, testing
from shardraft.bulk.directories import DirectoryWriter
from shardraft.cli import main
from shardraft.platform import durable, files
from shardraft.platform.polling import READABLE, WRITABLE, Waker, new_poll
from shardraft.storage.log.segment import write_all
from shardraft.transport.sockets import is_cut_off
from tests.dev_cluster import dev_cluster
from tests.platform.imitation import CONDA, MACOS, WINDOWS, run_at_startup

CLIENTS = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
from shardraft_router import blocking, open_router
async def main():
    async with open_router(sys.argv[1]) as router:
        await router.put(b"large", bytes(1 << 20))
asyncio.run(main())
with blocking.open_router(sys.argv[1]) as router, ThreadPoolExecutor(4) as pool:
    assert len(set(pool.map(lambda _: router.put(b"copy", router.get(b"large")), range(4)))) == 4
"""
CLIENT_COMMANDS = """
from shardraft.cli.main import COMMANDS, POSIX_MODULES
for module in {module for module, _ in COMMANDS.values()} - set(POSIX_MODULES):
    __import__(f"shardraft.cli.{module}")
"""


@pytest.mark.slow
def test_dev_and_the_clients_need_no_linux_calls(tmp_path, monkeypatch):
    run_at_startup(CONDA + MACOS, tmp_path, monkeypatch)
    with dev_cluster(tmp_path, "--hosts=1", "--shards=1", "--learners=1") as cluster:
        for program in (CLIENTS + "import trio; trio.run(main)", "import trio" + WINDOWS + CLIENTS + CLIENT_COMMANDS):
            subprocess.run([sys.executable, "-c", program, cluster.endpoints[0]], check=True, timeout=120)
        with urllib.request.urlopen(f"http://{cluster.ready_info['http']}/v1/kv/copy", timeout=60) as response:
            assert len(response.read()) == 1 << 20
    (notice,) = [
        line for line in (tmp_path / "data/logs/host-1.log").read_text().splitlines() if "plain-python" in line
    ]
    assert "source checkout" in notice
    assert "pip install" in notice


def test_on_windows_servers_point_to_wsl(monkeypatch, capsys):
    main.run(["--version"])  # click must finish its own imports as on Linux.
    monkeypatch.setattr(sys, "platform", "win32")
    for command in ("dev", "host", "learner", "gateway"):
        assert main.run([command]) == 1
        assert "WSL" in capsys.readouterr().err
    with pytest.raises(ImportError, match="WSL"):
        testing.cluster()


def test_on_windows_reading_a_backup_points_to_wsl(monkeypatch, capsys):
    for command in ("du", "export"):
        main.run([command, "--help"])  # The imports must run as on Linux.
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", "win32")
            assert main.run([command, "--from", __file__]) == 1
        assert "--from needs Linux or macOS" in capsys.readouterr().err


def test_on_windows_an_export_refuses_reserved_names(tmp_path, monkeypatch):
    reserved = [rb"..\x", b"c:x", b"a/NUL", b"com1 .txt", b"aux/x", b"dot./x", b"space ", b"why?", b"\xff"]
    ordinary = [b"console", b"a/.nul", b"com10", "Zoë 李".encode()]
    writer = DirectoryWriter(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        written = [name for name in reserved + ordinary if writer.write_file(name, b"")]
    assert written == ordinary


def test_an_export_refuses_a_second_name_of_a_directory(tmp_path):
    writer = DirectoryWriter(tmp_path)
    assert writer.write_file(b"docs/a", b"")
    (tmp_path / "DOCS~1").symlink_to("docs")  # This imitates a short name, or a file system that ignores case.
    assert not writer.write_file(b"DOCS~1/b", b"")
    assert writer.write_file(b"docs/c", b"")
    assert sorted(os.listdir(tmp_path / "docs")) == ["a", "c"]


def test_a_short_reply_for_tcp_info_does_not_count_as_a_dead_connection():
    assert not is_cut_off(Mock(family=socket.AF_INET, getsockopt=lambda *_: b"\xff" * 4), 0)


def test_a_file_system_need_not_support_preallocation_but_a_full_disk_is_an_error(tmp_path, monkeypatch):
    errors = [OSError(code, os.strerror(code)) for code in (errno.EOPNOTSUPP, errno.ENOSPC)]
    monkeypatch.setattr(os, "posix_fallocate", Mock(side_effect=errors), raising=False)
    monkeypatch.setattr(sys, "platform", "linux")
    with (tmp_path / "file").open("w+b") as file:
        files.allocate(file.fileno(), 100)
        with pytest.raises(OSError, match="No space"):
            files.allocate(file.fileno(), 200)
        assert file.read() == bytes(100)


FAILING_HOST = """
import trio
def fail(*_):
    raise ExceptionGroup("outer", [ExceptionGroup("inner", [OSError(38, "Function not implemented")])])
trio.run = fail
"""


@pytest.mark.slow
def test_an_embedded_host_reports_the_error_inside_an_exception_group(tmp_path, monkeypatch):
    run_at_startup(FAILING_HOST, tmp_path, monkeypatch)
    monkeypatch.syspath_prepend(tmp_path / "site")  # The host gets the import path of this process.
    with (
        pytest.raises(HostFailed, match=r"exit code 1: OSError: \[Errno 38\] Function not implemented"),
        open_local(tmp_path / "store", timeout_seconds=60),
    ):
        pass


def test_on_macos_a_write_fails_if_the_drive_cache_cannot_be_flushed(tmp_path, monkeypatch):
    def fail(_descriptor, command):
        raise OSError(errno.EIO, f"command {command}")

    monkeypatch.setattr(durable, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    with (tmp_path / "file").open("wb") as file:
        with pytest.raises(OSError, match="command 51"):
            write_all(file.fileno(), (b"block",), 0)
        with pytest.raises(OSError, match="command 51"):
            durable.sync(file.fileno())


def test_the_portable_waker_never_blocks_and_is_cleared_at_once(monkeypatch):
    monkeypatch.delattr(os, "eventfd", raising=False)
    waker, poll = Waker(), new_poll()
    poll.register(waker.descriptor, READABLE)
    for _ in range(5000):
        waker.wake()
    assert poll.poll(0) == [(waker.descriptor, READABLE)]
    waker.clear()
    assert poll.poll(0) == []
    waker.close()


def test_the_portable_poll_survives_a_socket_that_was_closed(monkeypatch):
    monkeypatch.delattr(select, "poll")
    poll, (ours, theirs) = new_poll(), socket.socketpair()
    with ours, theirs:
        poll.register(ours.fileno(), READABLE | WRITABLE)
        theirs.send(b"x")
        assert poll.poll(0) == [(ours.fileno(), READABLE | WRITABLE)]
    assert poll.poll(0) == []
