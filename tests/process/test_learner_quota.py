"""A learner stays within its quota, however fast the hosts accept data."""

import pytest

from shardraft.host.disk.free_space import LEARNER_RESERVE_BYTES
from shardraft_router.blocking import open_router
from tests.process.cluster import ProcessCluster

pytestmark = pytest.mark.slow


@pytest.mark.nightly
@pytest.mark.parametrize(("quota", "value_bytes"), [(20_000_000, 2100), (2 * LEARNER_RESERVE_BYTES, 100_000)])
def test_a_learner_pauses_within_its_quota_and_resumes_once_that_is_raised(tmp_path, request, quota, value_bytes):
    cluster = ProcessCluster(tmp_path, hosts=1, learners={101: [1]})
    request.addfinalizer(cluster.destroy)
    learner, config = cluster.processes[101], tmp_path / "limits.toml"
    cluster.start(1)
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        router.put("early", b"value")
        config.write_text(f"[limits]\nstate_bytes_max = {quota}\n")  # The host has read the file by now.
        learner.start()
        cluster.wait_until_ready()
        for step in range(quota // 10_000_000 + 2):
            router.put_many({f"{step}/{number}": bytes(value_bytes) for number in range(10_000_000 // value_bytes)})
        for _ in range(2):
            assert "state_bytes_max" in learner.wait_for_event("disk-space")["reason"]
            assert learner.stop() == 0
            (state,) = learner.data_dir.rglob("data.mdb")
            assert quota // 4 <= state.stat().st_size <= quota
            learner.start()
    learner.kill()
    config.write_text("")
    learner.start()
    cluster.wait_until_ready()
