"""Clients of a release and of this version exclude each other on one lock, on hosts of either version."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.upgrade.conftest import ROLLING, versions

HOSTS = """
import sys
from shardraft.testing import cluster
with cluster(hosts=1, shards=1) as hosts:
    print(hosts.endpoint, flush=True)
    sys.stdin.read()
"""
CLIENT = """
import sys
from concurrent.futures import ThreadPoolExecutor
from shardraft import __version__
from shardraft_router.blocking import LockHeld, open_router

def append(number):
    try:
        with router.lock(b"log", ttl_seconds=60, wait_seconds=None if number % 4 else 0) as lease:
            router.put(b"log", (router.get(b"log") or b"") + b"%d " % lease.fencing)
            return lease.fencing
    except LockHeld:
        return append(1)

with open_router(sys.argv[1], timeout_seconds=60) as router, ThreadPoolExecutor(3) as pool:
    router.get(b"log")
    print(__version__, flush=True)
    input()
    print(*pool.map(append, range(30)), flush=True)
    input()
    print(router.get(b"log").decode(), flush=True)
"""


@pytest.mark.slow
@pytest.mark.parametrize("hosts_are_old", [False, True])
@versions(*ROLLING)
def test_no_update_under_the_lock_is_lost(released: Path, hosts_are_old: bool) -> None:
    def start(is_old, *arguments):
        old = {"cwd": released, "env": os.environ | {"PYTHONPATH": f"{released}:{released / 'router'}"}}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return stack.enter_context(
            subprocess.Popen([sys.executable, "-c", *arguments], **pipes, **(old if is_old else {}))
        )

    def step():
        for client in clients:
            print(file=client.stdin, flush=True)
        return [list(map(int, client.stdout.readline().split())) for client in clients]

    with ExitStack() as stack:
        endpoint = start(hosts_are_old, HOSTS).stdout.readline().strip()
        clients = [start(is_old, CLIENT, endpoint) for is_old in (True, False)]
        assert len({client.stdout.readline() for client in clients}) == 2
        old, new = step()
        assert len(old) == len(new) == 30
        assert step()[0] == sorted(old + new)
