"""Failure domains and leader priorities work beside a version that does not store them."""

import pytest

from shardraft.placement.state import state_of
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.upgrade.released import LEVELS

WITHOUT_LABELS = next(commit for commit in LEVELS if commit.startswith("8e4f59a"))
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("commit", [WITHOUT_LABELS], ids=["0.3.0"])]


def test_labels_are_kept_for_an_older_host_and_do_not_prevent_a_rollback(tmp_path, released):
    cluster = ProcessCluster(tmp_path, shards=3)
    for host, process in cluster.processes.items():
        process.more_arguments = (f"--domain=machine-{host}",)
    cluster.processes[2].source_tree = released
    cluster.processes[3].more_arguments += ("--leader-priority=0",)
    try:
        cluster.start()
        cluster.wait_until_ready()
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            router.put("key", b"kept")
            eventually(lambda: router.admin.view().level.in_use)
            eventually(lambda: {shard.leader for shard in router.admin.view().shards} == {1, 2}, within_seconds=90)
            eventually(lambda: len(router.admin.survey()[0].shard_map.labels) == 3)
            hosts = state_of(router.admin.survey()).hosts
            assert [each.busy_percent is None for each in hosts.values()] == [False, True, False]

            assert cluster.processes[2].stop() == 0
            assert router.admin.health(can_stop="machine-2").can_stop.hosts == (2,)

            assert cluster.processes[1].stop() == 0
            cluster.processes[1].source_tree = released
            cluster.processes[1].start()
            assert router.get("key") == b"kept"
    finally:
        cluster.destroy()
