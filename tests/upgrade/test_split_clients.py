"""Routers of earlier versions keep working while hosts of the current version split their shards."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import shardraft.testing
from shardraft_router.blocking import open_router


@pytest.mark.slow
@pytest.mark.parametrize("partitioning", ["hash", "range"])
def test_an_old_router_works_through_three_splits(released, partitioning):
    environment = os.environ | {"PYTHONPATH": f"{released}:{released / 'router'}"}
    with (
        shardraft.testing.cluster(hosts=3, shards=1, learners=1, partitioning=partitioning) as cluster,
        open_router(cluster.endpoints, timeout_seconds=60) as router,
    ):
        router.admin.reshape(True)
        command = [sys.executable, Path(__file__).with_name("split_client.py"), cluster.endpoint]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(command, cwd=released, env=environment, **pipes) as client:
            for shard in (1, 2, 1):
                assert client.stdout.readline()
                router.admin.split(shard, timeout_seconds=60)
            client.communicate(timeout=120)
        assert client.returncode == 0
        assert len(dict(router.scan(prefix=b"{"))) >= 3 * 24
        assert len({router.admin.shard_of(b"{%d}" % number) for number in range(24)}) == 4
