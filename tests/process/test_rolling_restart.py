"""A rolling restart of real hosts, driven only by ``/readyz``."""

from __future__ import annotations

import http.client
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from click.testing import CliRunner

from shardraft.cli.main import group
from shardraft_router.blocking import open_router
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, free_endpoint

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path):
    cluster = ProcessCluster(tmp_path, shards=1, limits="[limits]\nsnapshot_bytes_per_second_max = 1_000_000\n")
    try:
        cluster.start()
        cluster.wait_until_ready()
        yield cluster
    finally:
        cluster.destroy()


def start_and_await_readyz(cluster, host):
    address = str(free_endpoint())
    cluster.processes[host].more_arguments = ("--http", address)
    cluster.start(host)

    def is_ready():
        with closing(http.client.HTTPConnection(address, timeout=10)) as connection:
            try:
                connection.request("GET", "/readyz")
                return connection.getresponse().status == 200
            except OSError:
                return False

    eventually(is_ready, within_seconds=90)


def health(cluster, *arguments):
    arguments = ["--endpoint", ",".join(cluster.voter_endpoints), *arguments]
    result = CliRunner().invoke(group, ["health", *arguments], standalone_mode=False, catch_exceptions=False)
    return result.return_value, result.stdout.splitlines()[0]


def write_until(router, prefix, done):
    keys = []
    while not done.wait(0.1):
        keys.append(b"%s%d" % (prefix, len(keys)))
        router.put(keys[-1], b"value")
    return keys


def test_no_write_fails_although_one_host_needs_a_snapshot(cluster):
    with open_router(cluster.voter_endpoints) as router, ThreadPoolExecutor() as pool:
        cluster.processes[3].stop()
        router.put_many({b"%d" % number: random.Random(number).randbytes(100_000) for number in range(60)})
        eventually(lambda: all(router.admin.compact(1, host).log_bytes == 0 for host in (1, 2)))
        eventually(lambda: health(cluster) == (1, "degraded"))
        assert health(cluster, "--can-stop", "2") == (1, "not safe to stop host 2")
        done = threading.Event()
        writers = [pool.submit(write_until, router, prefix, done) for prefix in (b"a", b"b")]
        try:
            start_and_await_readyz(cluster, 3)
            assert dict(cluster.status(3).counters)["copies_received_total"]
            for host in (2, 1):
                assert cluster.processes[host].stop() == 0
                start_and_await_readyz(cluster, host)
        finally:
            done.set()
        keys = [key for writer in writers for key in writer.result()]
        assert len(router.get_many(keys)) == len(keys) > 0
    eventually(lambda: health(cluster) == (0, "healthy"))
    eventually(lambda: health(cluster, "--can-stop", "2") == (0, "safe to stop host 2"))
    for process in cluster.processes.values():
        process.stop()
    assert health(cluster) == (3, "unavailable")


def test_a_host_is_not_ready_while_its_peers_dial_an_outdated_address(tmp_path):
    cluster = ProcessCluster(tmp_path, shards=1, limits="[limits]\nready_grace_ms = 200\n")
    try:
        cluster.start()
        cluster.wait_until_ready()
        moved, advertised = cluster.processes[3], cluster.endpoints[3]
        moved.stop()
        cluster.endpoints[3] = free_endpoint()
        moved.more_arguments = ("--listen", str(cluster.endpoints[3]), "--advertise", str(advertised))
        moved.start()
        eventually(lambda: (status := cluster.status(3)) and "advertised address" in status.readiness.reason)
        assert not cluster.status(3).readiness.ready
    finally:
        cluster.destroy()
