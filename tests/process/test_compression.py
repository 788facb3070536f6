"""Two tiers of learners receive compressed snapshots and entries, with TLS inside WebSocket tunnels."""

import sys
from contextlib import ExitStack

import pytest

from bench.story.link import Link
from shardraft.tls.authority import Authority
from shardraft_router import Stale
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster

pytestmark = pytest.mark.slow

PARENTS = {101: 1, 102: 101}


def test_snapshots_and_entries_shrink_on_both_tiers(tmp_path):
    authority = Authority.create(tmp_path / "pki", "distant")
    operator = authority.issue("operator", "admin")
    cluster = ProcessCluster(tmp_path, hosts=1, shards=1, learners={each: [PARENTS[each]] for each in PARENTS})
    values = {b"key-%d" % number: b"%9d," % number * 50_000 for number in range(8)}
    with ExitStack() as stack:
        link = Link(stack, [cluster.endpoints[parent].port for parent in PARENTS.values()], sys.maxsize)
        stack.callback(cluster.destroy)
        cluster.processes[1].more_arguments = (f"--certificates={authority.issue('host', 'host', host=1)}",)
        cluster.start(1)
        router = stack.enter_context(open_router(cluster.voter_endpoints, certificates=operator, timeout_seconds=60))

        def is_current(learner):
            # A learner without lag serves reads only once a leader has confirmed that it has caught up.
            view = router.admin.view()
            is_ready = any(each.host == learner and each.readiness.ready for each in view.processes)
            return is_ready and any(each.host == learner and each.lag_entries == 0 for each in view.learners)

        router.put_many(values)
        router.admin.compact(router.admin.view().shards[0].shard, 1, timeout_seconds=60)
        for learner, parent in PARENTS.items():
            folder = authority.issue(f"learner-{learner}", "learner", host=learner)
            tunnel = f"http://{{host}}:{link.routes[cluster.endpoints[parent].port]}"
            cluster.processes[learner].more_arguments = f"--certificates={folder}", f"--via={tunnel}", "--compress"
            cluster.start(learner)
            eventually(lambda learner=learner: is_current(learner), within_seconds=60)
        later = {b"later-" + key: value for key, value in values.items()}
        router.put_many(later)
        eventually(lambda: is_current(102), within_seconds=60)

        # A single plain copy of the four would exceed this.
        assert 0 < link.carried_bytes < sum(map(len, values.values()))
        for parent in PARENTS.values():
            cluster.processes[parent].kill()
        with open_router(str(cluster.endpoints[102]), certificates=operator, timeout_seconds=60) as leaf:
            assert all(leaf.read(key, Stale()).value == value for key, value in (values | later).items())
