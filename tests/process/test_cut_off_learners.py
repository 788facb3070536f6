"""Learners that have lost their hosts, in an outage or through a restore."""

from __future__ import annotations

import pytest

from shardraft_router.blocking import open_router
from tests.process.cluster import process_cluster

pytestmark = pytest.mark.slow


def test_the_view_has_the_learner_that_it_asks_without_the_voters(tmp_path):
    with process_cluster(tmp_path, hosts=1, shards=1, learners={101: [1], 201: [101]}) as cluster:
        cluster.processes[1].kill()
        with open_router(str(cluster.endpoints[101])) as router:
            view = router.admin.view()
    assert {edge.child: edge.endpoint for edge in view.edges} == {
        learner: str(cluster.endpoints[learner]) for learner in (101, 201)
    }
    assert [each.host for each in view.unreachable] == [1]
