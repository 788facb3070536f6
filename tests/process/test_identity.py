"""Real processes on emptied volumes. The rules themselves are tested in tests/host and tests/sim."""

import shutil
import socket
import subprocess
from contextlib import closing
from http.client import HTTPConnection

import pytest

from shardraft.cli.main import run
from shardraft.errors import InvalidArgument, ShardraftError
from shardraft.server.options import ServerOptions
from shardraft.server.processes.gateway import GatewayProcess, gateway_arguments
from shardraft.storage.backup_file import BackupFile
from shardraft_router import AtLeast
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import free_endpoint, process_cluster

pytestmark = pytest.mark.slow


def empty(cluster, *hosts):
    for host in hosts:
        cluster.processes[host].kill()
        shutil.rmtree(cluster.processes[host].data_dir)


def readiness(cluster, host):
    return eventually(lambda: cluster.status(host)).readiness


def wait_for_conflict(cluster, host):
    cluster.processes[host].wait_for_event("founding-conflict", reason="different clusters")
    eventually(lambda: readiness(cluster, host).code == "founding-conflict")


def output_of(capsys, command, endpoint):
    run([command, "--endpoint", endpoint])
    return capsys.readouterr().out


def get_from_gateway(cluster, host, key):
    """Start a gateway for a host that is down, so that its peers reply first. Returns a GET's status and body."""
    peers = tuple((peer, cluster.endpoints[peer]) for peer in cluster.hosts)
    http, data_dir = free_endpoint(), cluster.processes[host].data_dir
    options = ServerOptions(host=host, listen=cluster.endpoints[host], data_dir=data_dir, peers=peers, http=http)
    with socket.create_server((http.host, http.port)) as listener:
        command = GatewayProcess(listener, [*gateway_arguments(options), "--timeout=2"], print).command
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()]),
            closing(HTTPConnection(str(http), timeout=60)) as connection,
        ):
            connection.request("GET", f"/v1/kv/{key}")
            response = connection.getresponse()
            return response.status, response.read().decode()


def test_one_emptied_host_rejoins_and_two_do_not_erase_the_third(tmp_path, capsys):
    with process_cluster(tmp_path, shards=2, learners={101: (1,)}) as cluster:
        first, _, third = cluster.voter_endpoints
        with open_router(first, timeout_seconds=30) as router:
            router.put(b"old", b"acknowledged")
            token = router.causal().token
            empty(cluster, 3)
            cluster.processes[3].more_arguments = ("--rejoin-if-empty", "--no-bootstrap")
            cluster.start(3)
            cluster.processes[3].wait_for_event("rejoining", lost_replicas=2)
            cluster.processes[3].wait_for_event("rejoined")
            cluster.wait_until_ready()
            assert [shard.membership.replica_on(3) for shard in cluster.shard_map().shards] == [4, 4]

            cluster.processes[3].kill()
            # A second cluster needs all founders empty. The volume of host 3 is only unmounted meanwhile.
            volume = cluster.processes[3].data_dir
            unmounted = volume.rename(tmp_path / "unmounted")
            empty(cluster, 1, 2)
            cluster.start(1, 2, 3)
            with open_router(first, timeout_seconds=30) as new:
                new.put(b"new", b"1")
                eventually(lambda: all(not readiness(cluster, host).strict_reason for host in (1, 2)))
                empty(cluster, 3)
                unmounted.rename(volume)
                foreign = new.admin.backup(BackupFile(tmp_path / "backup"))
                with pytest.raises(InvalidArgument, match="another cluster"):
                    new.read(b"old", AtLeast(token))
            with pytest.raises(ShardraftError):
                router.put(b"astray", b"1", timeout_seconds=1.5)

        status, body = get_from_gateway(cluster, 3, "new")
        assert (status, "different cluster" in body) == (503, True), body
        # The learner is unready only while no host of its own cluster runs, so check it before host 3 returns.
        wait_for_conflict(cluster, 101)
        cluster.start(3)
        wait_for_conflict(cluster, 3)
        eventually(lambda: (status := cluster.status(101)) and status.parent == 3 and status.readiness.ready)
        eventually(lambda: all((each := readiness(cluster, host)).conflict and each.ready for host in (1, 2)))
        assert "founding conflict: host" in output_of(capsys, "status", first)
        assert "host 3 is not ready: host" in output_of(capsys, "status", third)
        for endpoint in (first, third):
            assert "decide which cluster to keep" in output_of(capsys, "health", endpoint)
        with open_router(third) as router, pytest.raises(InvalidArgument, match="backup is from another cluster"):
            router.admin.recover([1, 2], backup=foreign)
        assert run(["recover", "--lost", "1,2", "--endpoint", third]) == 0
        with open_router(third, timeout_seconds=30) as router:
            assert (router.get(b"old"), router.get(b"new")) == (b"acknowledged", None)
        eventually(lambda: readiness(cluster, 3).ready)
        assert all(process.runs for process in cluster.processes.values())
