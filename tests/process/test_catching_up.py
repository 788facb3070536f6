"""A replica that was down while the log was compacted catches up from a snapshot."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.workload import Workload, workload

pytestmark = pytest.mark.slow

SHORT_LOGS = """
[limits]
log_bytes_max = 50000
log_held_bytes_max = 50000
flush_age_ms_max = 100
snapshot_chunk_bytes = 4096
"""


def wait_until_compacted(cluster: ProcessCluster, load: Workload, source: int, behind: int) -> None:
    """Kill ``behind``, and wait until ``source`` has compacted the next entry that ``behind`` needs."""
    last_index = cluster.shard_status(behind, 1).last_index
    cluster.processes[behind].kill()
    eventually(lambda: cluster.shard_status(source, 1).first_index > last_index + 1)
    load.wait_for_more()


@pytest.mark.nightly
@pytest.mark.parametrize("behind", ["a follower", "a learner", "a learner of tier 2"])
def test_a_process_that_missed_compacted_entries_gets_a_snapshot(tmp_path: Path, behind: str) -> None:
    learners = {"a follower": {}, "a learner": {101: (1,)}, "a learner of tier 2": {101: (1,), 201: (101,)}}[behind]
    with process_cluster(tmp_path, shards=1, learners=learners, limits=SHORT_LOGS) as cluster:
        leader = cluster.leader_of(1)
        follower = next(each for each in cluster.hosts if each != leader)
        source, lagging = {
            "a follower": (leader, follower),
            "a learner": (1, 101),
            "a learner of tier 2": (101, 201),
        }[behind]
        with workload(cluster) as load:
            wait_until_compacted(cluster, load, source, lagging)
            cluster.start(lagging)
            installed = eventually(lambda: [e for e in cluster.processes[lagging].events if is_installed(e)])
            assert installed[0]["shard"] == 1
            load.wait_for_more()


def is_installed(event: dict[str, object]) -> bool:
    return event["event"] == "copy" and str(event["what"]).startswith("installed a copy at index")


def test_a_host_that_starts_late_is_dialed_without_waiting_for_the_backoff(tmp_path):
    cluster = ProcessCluster(tmp_path)
    try:
        # An empty host refuses its peers, and a refusal does not end their backoff. So the cluster is founded first.
        cluster.start()
        cluster.wait_until_ready()
        for process in cluster.processes.values():
            process.kill()
        (tmp_path / "limits.toml").write_text("[transport]\nreconnect_ms_min = 600000\nreconnect_ms_max = 600000\n")
        cluster.start(1)
        cluster.processes[1].wait_for_event("connect-failed")
        cluster.start(2, 3)
        cluster.processes[1].wait_for_event("peer-connected", peer=2)
    finally:
        cluster.destroy()
