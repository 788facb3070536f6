"""Scans and counts are correct on hosts of earlier releases, and while only some hosts are upgraded."""

from __future__ import annotations

from pathlib import Path

import pytest

from shardraft.levels import KEY_INDEX_LEVEL
from shardraft_router import Stale
from shardraft_router.blocking import Router, open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.upgrade.conftest import in_tiers
from tests.upgrade.released import LEVELS

LISTED = {b"list/%04d" % number: b"%d" % number for number in range(400)}


def check_scans(router: Router) -> None:
    entries = list(LISTED.items())
    assert list(router.scan(prefix="list/")) == entries
    assert list(router.scan(prefix="list/", limit=3)) == entries[:3]
    assert list(router.scan(prefix="list/", reverse=True, policy=Stale())) == entries[::-1]
    assert list(router.scan(start="list/", end="list/0100", reverse=True, keys_only=True, limit=1)) == [
        (b"list/0099", b"")
    ]
    assert router.count(prefix="list/", start="list/0020") == 380


def check_short_lists(endpoints: list[str]) -> None:
    """Check lists until one voter has answered some. Each try has a new router, which avoids no voter yet."""

    def is_answered_by_one_voter() -> bool:
        with open_router(endpoints, timeout_seconds=60) as router:
            for number in range(4):
                written = {b"short/%d" % each: b"%d" % number for each in range(6)}
                router.put_many(written)
                assert dict(router.scan(prefix="short/")) == written
            return router._find()[0].core.first_pages.answered_count > 0

    eventually(is_answered_by_one_voter)


# Only releases. The router has one fallback, so development versions would only repeat it.
@pytest.mark.slow
@pytest.mark.parametrize(
    "commit", in_tiers(each for each in LEVELS if LEVELS[each] not in (0, 3)), ids=lambda commit: commit[:7]
)
def test_scans_keep_their_order_through_a_rolling_upgrade(tmp_path: Path, released: Path, commit: str) -> None:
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
            if LEVELS[commit] >= KEY_INDEX_LEVEL:
                check_short_lists(cluster.voter_endpoints)
            upgraded = cluster.processes[1]
            assert upgraded.stop() == 0
            upgraded.source_tree = None
            upgraded.start()
            cluster.wait_until_ready()
            check_scans(router)
    finally:
        cluster.destroy()
