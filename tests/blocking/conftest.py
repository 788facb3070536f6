"""One real cluster for the tests of a file that do it no harm."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shardraft import testing
from shardraft_router.blocking import Router, open_router
from tests.eventually import eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[testing.BlockingCluster]:
    with testing.cluster(hosts=1) as started:
        yield started


@pytest.fixture
def router(cluster: testing.BlockingCluster) -> Iterator[Router]:
    with open_router(cluster.endpoints, timeout_seconds=60) as opened:
        yield opened


@contextmanager
def paused(cluster: testing.BlockingCluster) -> Iterator[None]:
    """Its only host answers nothing meanwhile."""
    pid = cluster.pids[1]
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: ") T " in Path(f"/proc/{pid}/stat").read_text())
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
