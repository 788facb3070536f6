"""Expectations and client names, beside hosts and routers of a version that knows neither."""

import subprocess

import pytest

from shardraft_router.blocking import Conflict, open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster
from tests.process.server_process import environment_of, python_of
from tests.process.test_backup import run
from tests.upgrade.released import LEVELS

EARLIER = [commit for commit in LEVELS if commit.startswith(("5217a09", "374e0b9"))]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.nightly,
    pytest.mark.parametrize("commit", EARLIER, ids=lambda commit: commit[:7]),
]


def test_earlier_hosts_and_routers_keep_reading_the_map(tmp_path, released):
    cluster = ProcessCluster(tmp_path, shards=1)
    upgraded = cluster.processes[3]
    target = ["--endpoint", str(upgraded.endpoint), "--timeout=60"]

    def restart_from(source_tree):
        assert upgraded.stop() == 0
        upgraded.source_tree = source_tree
        upgraded.start()
        cluster.wait_until_ready()
        eventually(lambda: len(router.admin.survey()) == 3)

    def run_earlier(*arguments):
        command = [*python_of(released), "-m", "shardraft", *map(str, arguments)]
        subprocess.run(command, cwd=released, env=environment_of(released), check=True)

    try:
        for process in cluster.processes.values():
            process.source_tree = released
        cluster.start()
        cluster.wait_until_ready()
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            eventually(lambda: all(each.level.in_use for each in cluster.view().hosts))
            with router.lock("job", name="me", ttl_seconds=600):
                assert [(each.name, each.client_name) for each in router.contenders("job")] == [(b"me", "")]
            assert {(each["polls"], each["cost_per_second"]) for each in run("clients", *target)["clients"]} == {
                (None, None)
            }
            with pytest.raises(Conflict, match="upgrade the hosts"):
                router.admin.expect_learners([101])

            restart_from(None)
            run("expect", 101, "archive", *target)
            run_earlier("put", "key", "kept", *target)
            run_earlier("plan", "--off", *target)  # It pushes a map without the expectations.
            assert router.admin.view().missing_learners == [101]
            run("backup", tmp_path / "backup", *target)
            run_earlier("restore", tmp_path / "backup", "--id", 1, "--data-dir", tmp_path / "restored")

            restart_from(released)
            assert (router.get("key"), router.admin.view().expected_learners) == (b"kept", [])
    finally:
        cluster.destroy()
