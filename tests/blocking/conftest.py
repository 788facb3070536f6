"""One real cluster per test module, for tests that leave it usable."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from shardraft import testing
from shardraft_router.blocking import Router, open_router
from tests.dev_cluster import process_state
from tests.eventually import eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[testing.BlockingCluster]:
    with testing.cluster(hosts=1) as started:
        yield started


@pytest.fixture
def router(cluster: testing.BlockingCluster) -> Iterator[Router]:
    with open_router(cluster.endpoints, timeout_seconds=60) as opened:
        yield opened


@pytest.fixture
def rival(cluster: testing.BlockingCluster) -> Iterator[Router]:
    """A second router, through which the function of a transaction can cause a conflict."""
    with open_router(cluster.endpoints, timeout_seconds=60) as opened:
        yield opened


@contextmanager
def paused(cluster: testing.BlockingCluster) -> Iterator[None]:
    """Suspend the cluster's only host with SIGSTOP for the duration of the block."""
    pid = cluster.pids[1]
    os.kill(pid, signal.SIGSTOP)
    try:
        eventually(lambda: process_state(pid) == "T")
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
