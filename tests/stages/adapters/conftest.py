"""A cluster, a Redis server and web servers for the adapters' tests."""

import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from shardraft import testing
from shardraft.local.layout import LOOPBACK
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.ports import reserve_port

AWKWARD_KEYS = ["", "a", "a/b", "a%2Fb", "{a}", "{", "}{}", ".locks/a", "é \0\n", "k" * 5000, "k" * 5001, "語" * 200]
THREADS = 8


@pytest.fixture(scope="session")
def cluster():
    with testing.cluster(hosts=3, shards=2) as started:
        yield started


@pytest.fixture
def router(cluster):
    with open_router(cluster.endpoints) as opened:
        yield opened


@pytest.fixture
def url(cluster, tmp_path):
    """A namespace that no other test uses."""
    return f"shardraft://{','.join(cluster.endpoints)}/{tmp_path.name}"


@pytest.fixture
def redis_url(tmp_path):
    port, log = reserve_port(), tmp_path / "redis.log"
    with running(["redis-server", "--bind", LOOPBACK, "--port", str(port), "--save", "", "--logfile", log], tmp_path):
        eventually(lambda: log.exists() and "Ready to accept" in log.read_text())
        yield f"redis://{LOOPBACK}:{port}/0"


@contextmanager
def running(command, directory, **options):
    with subprocess.Popen(command, cwd=directory, **options) as process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def gunicorn(directory, application, *options):
    """Serves ``application`` from two forked workers, and yields its URL."""
    with socket.create_server((LOOPBACK, 0)) as listener:
        command = [sys.executable, "-Bm", "gunicorn", application, "--preload", "--workers=2", "--threads=4", *options]
        command += [f"--bind=fd://{listener.fileno()}", "--keep-alive=0"]
        environment = {"HOME": str(directory), "PYTHONPATH": os.environ.get("PYTHONPATH", "")}  # The build under test.
        with running(command, directory, pass_fds=[listener.fileno()], env=environment):
            yield f"http://{LOOPBACK}:{listener.getsockname()[1]}"


def run_while_leader_is_killed(cluster, key, work, calls):
    """The results of ``calls`` concurrent calls of ``work``. The leader of ``key`` is killed in the middle."""
    leader, killed = cluster.leader(key), threading.Event()

    def call(number):
        if number == calls // 4:
            cluster.kill(leader)
            killed.set()
        elif number >= calls // 2:
            assert killed.wait(60)
        return work()

    try:
        with ThreadPoolExecutor(THREADS) as pool:
            return list(pool.map(call, range(calls)))
    finally:
        if killed.is_set():
            cluster.restart(leader)
