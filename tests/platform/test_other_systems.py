"""The clients and a local cluster work without Linux-only calls."""

import errno
import fcntl
import os
import select
import socket
import subprocess
import sys
import urllib.request

import pytest

from shardraft import testing
from shardraft.cli import main
from shardraft.platform import files
from shardraft.platform.polling import READABLE, WRITABLE, Waker, new_poll
from shardraft.storage.log.segment import write_all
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


def test_on_macos_a_write_fails_if_the_drive_cache_cannot_be_flushed(tmp_path, monkeypatch):
    def fail(_descriptor, command):
        raise OSError(errno.EIO, f"command {command}")

    monkeypatch.setattr(files, "_FULL_SYNC", 51)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    with (tmp_path / "file").open("wb") as file:
        with pytest.raises(OSError, match="command 51"):
            write_all(file.fileno(), (b"block",), 0)
        with pytest.raises(OSError, match="command 51"):
            files.sync(file.fileno())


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
