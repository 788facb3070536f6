"""Learners of an earlier version and of the current version replicate from each other."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from shardraft_router import open_router
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import ROLLING, versions

pytestmark = pytest.mark.slow


@versions(*ROLLING)
def test_snapshots_and_entries_pass_through_both_versions(tmp_path: Path, released: Path, monkeypatch) -> None:
    monkeypatch.setenv("SHARDRAFT_LEARNER_COMPRESS", "true")
    limits = "[limits]\nlog_bytes_max = 4000\nflush_age_ms_max = 50\n"
    learners = {101: (1,), 102: (101, 1), 103: (102,)}
    cluster = ProcessCluster(tmp_path, hosts=1, shards=1, learners=learners, limits=limits)
    for host in (1, 102):
        cluster.processes[host].source_tree = released

    async def write() -> None:
        async with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            for number in range(40):
                await router.put(b"k%d" % number, bytes(500))

    try:
        cluster.start(1)
        trio.run(write)
        cluster.start(101, 102, 103)
        assert len(cluster.wait_until_ready().learners) == 3
        cluster.processes[101].kill()
        del cluster.learners[101]
        trio.run(write)
        assert [learner.lag_entries for learner in cluster.wait_until_ready().learners] == [0, 0]
    finally:
        cluster.destroy()
