"""This version refuses the hosts of 0.10.0 and the clients of 0.8.0 before any harm, and its advice works."""

import pytest

from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.server_process import ServerProcess
from tests.upgrade.conftest import run_command, tree_of, versions

pytestmark = pytest.mark.slow

LEARNER = 101


@pytest.fixture
def cluster(tmp_path, released):
    """An earlier version's cluster that has grown from host 1 to three hosts and a learner, and stores one key.

    Host 1 has only its own address in its command line, so it knows the others only from its data directory.
    """
    cluster = ProcessCluster(tmp_path, shards=1, learners={LEARNER: (2,)})
    first = cluster.endpoints[1]
    for host in cluster.hosts:
        arguments = (f"--peer=1={first}", "--shards=1") if host == 1 else (f"--join={first}",)
        cluster.processes[host] = ServerProcess("host", host, cluster.endpoints[host], tmp_path / str(host), *arguments)
    try:
        for process in cluster.processes.values():
            process.source_tree = released
        cluster.start()
        eventually(lambda: [len(each.voters) for each in cluster.view().shards] == [3], within_seconds=90)
        run_command(released, "put", "key", "kept", "--endpoint", first, "--timeout=60")
        cluster.wait_until_ready()
        yield cluster
    finally:
        cluster.destroy()


def contents(directory):
    """Return the files of a data directory, except the lock files, which every process rewrites."""
    files = [path for path in directory.rglob("*") if path.is_file() and path.stem != "lock"]
    return {path.relative_to(directory): path.read_bytes() for path in files}


@versions("0.8.0", "0.9.0", "0.10.0")
def test_a_founder_a_host_and_a_learner_exit_unchanged_until_all_hosts_have_stopped(cluster, released):
    for process in (cluster.processes[host] for host in (1, 3, LEARNER)):
        assert process.stop() == 0
        before, process.source_tree = contents(process.data_dir), None
        process.start()
        assert process.exit_code() == 1, process.host
        reason = process.wait_for_event("failed")["reason"]
        assert "0.10.0 or earlier" in reason
        assert "to 0.11.0" in reason
        assert "stop them all" in reason
        after = contents(process.data_dir)
        assert [name for name in before | after if before.get(name) != after.get(name)] == []
        process.source_tree = released
        process.start()
        cluster.wait_until_ready()

    for process in cluster.processes.values():
        assert process.stop() == 0
        process.source_tree = None
    cluster.start()
    cluster.wait_until_ready()
    with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
        assert router.get("key") == b"kept"


@versions("0.10.0")
def test_the_advised_way_through_the_next_release_needs_no_outage(cluster, released, tmp_path_factory):
    between = tree_of("0.11.0", tmp_path_factory)
    target = ("--endpoint", ",".join(cluster.voter_endpoints))
    assert "use shardraft 0.11.0" in run_command(None, "get", "key", *target, "--timeout=3", expected=3)
    assert "kept" in run_command(between, "get", "key", *target, "--timeout=60")
    for source_tree in (between, None):
        for host in (LEARNER, *cluster.hosts):
            process = cluster.processes[host]
            assert process.stop() == 0
            process.source_tree = source_tree
            process.start()
            cluster.wait_until_ready()
    for client in (released, between, None):
        assert "kept" in run_command(client, "get", "key", *target, "--timeout=60")


@versions("0.1.0", "0.4.0", "0.8.0")
def test_the_hosts_refuse_earlier_commands_with_the_remedy(tmp_path, released):
    with process_cluster(tmp_path, hosts=1, shards=1) as cluster:
        target = ("--endpoint", cluster.voter_endpoints[0], "--timeout=3")
        for words in (("put", "key", "value"), ("backup", tmp_path / "backup")):
            assert "upgrade shardraft" in run_command(released, *words, *target, expected=3)
        assert not list(tmp_path.glob("backup*"))
        with open_router(cluster.voter_endpoints, timeout_seconds=60) as router:
            assert router.get("key") is None
