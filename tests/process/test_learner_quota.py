"""A learner stays within its quota, however fast the hosts accept data."""

import pytest

from shardraft_router.blocking import open_router
from tests.process.cluster import ProcessCluster

pytestmark = pytest.mark.slow

QUOTA_BYTES = 20_000_000


@pytest.mark.parametrize("value_bytes", [2100, 100_000])
def test_a_learner_pauses_within_its_quota_and_resumes_once_that_is_raised(tmp_path, request, value_bytes):
    cluster = ProcessCluster(tmp_path, hosts=1, learners={101: [1]})
    request.addfinalizer(cluster.destroy)
    learner, config = cluster.processes[101], tmp_path / "limits.toml"
    cluster.start(1)
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        router.put("early", b"value")
        config.write_text(f"[limits]\nstate_bytes_max = {QUOTA_BYTES}\n")  # The host has read the file by now.
        learner.start()
        cluster.wait_until_ready()
        router.put_many({f"key/{number}": bytes(value_bytes) for number in range(3 * QUOTA_BYTES // value_bytes)})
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
