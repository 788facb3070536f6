"""Scans and counts are correct on hosts of each earlier version, and at each step of a rolling upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardraft_router import Stale
from shardraft_router.blocking import Router, open_router
from tests.process.cluster import ProcessCluster

LISTED = {b"list/%04d" % number: b"%d" % number for number in range(4000)}


def check_scans(router: Router) -> None:
    entries = list(LISTED.items())
    assert list(router.scan(prefix="list/")) == entries
    assert list(router.scan(prefix="list/", limit=3)) == entries[:3]
    assert list(router.scan(prefix="list/", reverse=True, policy=Stale())) == entries[::-1]
    assert list(router.scan(start="list/", end="list/0100", reverse=True, keys_only=True, limit=1)) == [
        (b"list/0099", b"")
    ]
    assert router.count(prefix="list/", start="list/0020") == 3980


@pytest.mark.slow
def test_scans_keep_their_order_through_a_rolling_upgrade(tmp_path: Path, released: Path) -> None:
    cluster = ProcessCluster(tmp_path, shards=3)
    for process in cluster.processes.values():
        process.source_tree = released
    try:
        cluster.start()
        cluster.wait_until_ready()
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            router.put_many(LISTED | {b"before": b"", b"other": b""})
            cluster.wait_until_ready()
            check_scans(router)
            for process in cluster.processes.values():
                assert process.stop() == 0
                process.source_tree = None
                process.start()
                cluster.wait_until_ready()
                check_scans(router)
    finally:
        cluster.destroy()
