"""Drills for processes that have reached their storage quota: each alternative of the printed remedy."""

import pytest

from shardraft.cli.main import run
from shardraft.errors import ShardraftError
from shardraft_router.blocking import open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.process.cluster import ProcessCluster, free_endpoint, process_cluster
from tests.process.server_process import ServerProcess

pytestmark = pytest.mark.nightly

QUOTA = "[limits]\nstate_bytes_max = 20_000_000\nflush_age_ms_max = 200\n[planner]\nsettle_ms = 500\npoll_ms = 200\n"


def fill(router, cluster, hosts):
    """Write until one of ``hosts`` is at its quota, and return the acknowledged writes."""
    written = {}
    while not any(cluster.status(host).room.reason for host in hosts):
        items = {b"data/%d" % (len(written) + number): bytes(10_000) for number in range(20)}
        try:
            router.put_many(items, timeout_seconds=3)
        except ShardraftError:
            continue
        written |= items
    return written


@pytest.mark.parametrize("remedy", ["delete keys", "raise state_bytes_max", "add a host"])
@drill("disk-space")
def test_hosts_at_their_quota_accept_puts_again(tmp_path, request, remedy):
    config = tmp_path / "limits.toml"
    with (
        process_cluster(tmp_path, shards=12, limits=QUOTA) as cluster,
        open_router(cluster.voter_endpoints, timeout_seconds=60) as router,
    ):
        findings, written = printed_findings(*cluster.voter_endpoints), fill(router, cluster, cluster.hosts)
        reported(findings, "disk-space", remedy=remedy)
        if remedy == "delete keys":
            delete = ["delete", "--prefix", "data/1", "--confirm-prefix", "data/1", "--yes"]
            assert run([*delete, "--endpoint", cluster.voter_endpoints[0]]) == 0
            written = {key: value for key, value in written.items() if not key.startswith(b"data/1")}
        elif remedy == "add a host":
            options = ("--config", str(config), "--join", cluster.voter_endpoints[0])
            added = ServerProcess("host", 4, free_endpoint(), tmp_path / "4", *options)
            request.addfinalizer(added.destroy)
            added.start()
        else:
            config.write_text(QUOTA.replace("20_000_000", "90_000_000"))
            for process in cluster.processes.values():
                assert process.stop() == 0
                process.start()
                cluster.wait_until_ready()
        cleared(findings, "disk-space")
        router.put_many({f"after/{number}": b"" for number in range(100)})
        assert dict(router.scan(prefix="data/")).items() >= written.items()


@drill("disk-space")
def test_a_learner_at_its_quota_resumes_with_a_higher_one(tmp_path, request):
    cluster = ProcessCluster(tmp_path, hosts=1, learners={101: [1]})
    request.addfinalizer(cluster.destroy)
    learner, config = cluster.processes[101], tmp_path / "limits.toml"
    cluster.start(1)
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        router.put("early", b"value")
        config.write_text(QUOTA)  # The host has read the file by now.
        learner.start()
        cluster.wait_until_ready()
        findings, written = printed_findings(*cluster.voter_endpoints), fill(router, cluster, [101])
        reported(findings, "disk-space", remedy="raise state_bytes_max under [limits] in the learner's --config file")
        config.write_text(QUOTA.replace("20_000_000", "900_000_000"))
        assert learner.stop() == 0
        learner.start()
        cluster.wait_until_ready()
        cleared(findings, "disk-space")
        assert dict(router.scan(prefix="data/")).items() >= written.items()
