"""A learner stays within its quota, however fast the hosts accept data."""

import pytest

from shardraft.host.disk_space import LEARNER_RESERVE_BYTES
from shardraft_router.blocking import open_router
from tests.process.cluster import ProcessCluster

pytestmark = pytest.mark.slow

QUOTA_BYTES = 2 * LEARNER_RESERVE_BYTES


def test_a_learner_pauses_within_its_quota_and_resumes_once_that_is_raised(tmp_path, request):
    cluster = ProcessCluster(tmp_path, hosts=1, learners={101: [1]})
    request.addfinalizer(cluster.destroy)
    learner, config = cluster.processes[101], tmp_path / "limits.toml"
    cluster.start(1)
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        router.put("early", b"value")
        config.write_text(f"[limits]\nstate_bytes_max = {QUOTA_BYTES}\n")  # The host has read the file by now.
        learner.start()
        cluster.wait_until_ready()
        for step in range(QUOTA_BYTES // 10_000_000 + 2):
            router.put_many({f"key/{step}/{number}": bytes(100_000) for number in range(100)})
        for _ in range(2):
            assert "state_bytes_max" in learner.wait_for_event("disk-space")["reason"]
            assert learner.stop() == 0
            (state,) = learner.data_dir.rglob("data.mdb")
            assert QUOTA_BYTES // 2 <= state.stat().st_size <= QUOTA_BYTES
            learner.start()
    learner.kill()
    config.write_text("")
    learner.start()
    cluster.wait_until_ready()
