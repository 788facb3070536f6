"""The current version handles valid and invalid addresses stored by an earlier version, and an operator's mistakes."""

import subprocess

import pytest

from shardraft.cli import main
from shardraft.requests import MapRequest
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint
from tests.process.server_process import environment_of, python_of
from tests.process.wire_client import ask
from tests.upgrade.conftest import run_command, versions

# Only the oldest version stored addresses without validating them.
pytestmark = [pytest.mark.slow, versions("before-0.1.0")]


@pytest.fixture
def cluster(tmp_path, released):
    """Three hosts of the earlier version that store one key."""
    cluster = ProcessCluster(tmp_path, shards=1)
    for process in cluster.processes.values():
        process.source_tree = released
    try:
        cluster.start()
        cluster.wait_until_ready()
        run_command(released, "put", "before", "kept", "--endpoint", cluster.voter_endpoints[0])
        yield cluster
    finally:
        cluster.destroy()


def run(cluster, *words):
    return main.run([*words, "--endpoint", ",".join(cluster.voter_endpoints)])


def addresses(cluster):
    """Return every address in any host's shard map."""
    maps = [ask(endpoint, MapRequest(1)).shard_map for endpoint in cluster.endpoints.values()]
    return {address.endpoint for shard_map in maps for address in shard_map.hosts}


def assert_serves(cluster, capsys):
    assert run(cluster, "put", "after", "taken") == 0
    capsys.readouterr()
    assert run(cluster, "get", "before") == 0
    assert capsys.readouterr().out == "kept\n"
    eventually(lambda: addresses(cluster) == set(cluster.voter_endpoints))


def test_a_cluster_changes_addresses_during_an_upgrade_and_rejects_a_wrong_port(cluster, capsys):
    for process in cluster.processes.values():
        assert process.stop() == 0
    cluster.destroy()
    cluster.endpoints = {host: free_endpoint() for host in cluster.hosts}
    cluster.processes = {host: cluster.process(host, cluster.processes[host].data_dir) for host in cluster.hosts}
    cluster.start()
    cluster.wait_until_ready()
    assert_serves(cluster, capsys)

    assert run(cluster, "member", "add", "--host", "3", "--at", str(cluster.endpoints[2])) != 0
    assert "host 2" in capsys.readouterr().err
    assert run(cluster, "member", "add", "--host", "3", "--at", str(free_endpoint()), "--timeout", "1") != 0
    assert_serves(cluster, capsys)


def test_a_url_that_an_old_version_stored_as_an_address_can_be_removed_online(cluster, released, capsys):
    words = [
        "member",
        "add",
        "--host",
        "4",
        "--at",
        f"http://{free_endpoint()}",
        "--endpoint",
        cluster.voter_endpoints[0],
    ]
    command = [*python_of(released), "-m", "shardraft", *words]
    with subprocess.Popen(command, env=environment_of(released), stderr=subprocess.DEVNULL) as slip:
        try:
            eventually(lambda: any("http" in address for address in addresses(cluster)))
        finally:
            slip.kill()
    for process in cluster.processes.values():
        assert process.stop() == 0
        process.source_tree = None
    cluster.start()
    eventually(lambda: all(map(cluster.status, cluster.hosts)))
    assert any("http" in address for address in addresses(cluster))

    assert run(cluster, "member", "remove", "--host", "4") == 0
    assert_serves(cluster, capsys)
