"""Below feature level 8, HTTP lists and counts are whole unless the request allows a stale answer."""

import pytest

from shardraft.gateway import Gateway
from shardraft_router.core.whole.scans import WholeCount, WholeScan
from tests.gateway.calling import served
from tests.held_level import cluster_without_cuts


@pytest.fixture(scope="module")
def cluster():
    with cluster_without_cuts(hosts=1) as running:
        yield running


@pytest.mark.parametrize("is_near", [False, True])
@pytest.mark.parametrize(
    ("query", "is_whole"), [("", True), ("policy=linearizable", True), ("max_age=0", False), ("whole=false", False)]
)
def test_a_gateway_reads_whole_by_default_also_beside_a_replica(cluster, monkeypatch, is_near, query, is_whole):
    started = []

    def recording(kind):
        def start(*arguments):
            started.append(kind)
            return kind(*arguments)

        return start

    monkeypatch.setattr("shardraft_router.router.WholeScan", recording(WholeScan))
    monkeypatch.setattr("shardraft_router.router.WholeCount", recording(WholeCount))
    near = cluster.endpoint_of(1) if is_near else None
    with served(Gateway(cluster.endpoints, near=near, takes_plain=True)) as call:
        assert call("GET", f"/v1/kv?{query}").status == call("GET", f"/v1/count?{query}").status == 200
    assert started == ([WholeScan, WholeCount] if is_whole else [])
