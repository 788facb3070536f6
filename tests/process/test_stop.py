"""Graceful shutdown: on a signal, a process finishes its requests, flushes, and exits with code 0."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from shardraft.host.ports import RecoveredShard
from shardraft.server.startup.startup_check import LONG_CHECK_BYTES_MIN
from shardraft.storage.store import open_store
from tests.dev_cluster import process_state
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.server_process import ServerProcess
from tests.process.wire_client import WireClient
from tests.process.workload import workload

pytestmark = pytest.mark.slow


def stored_shards(process: ServerProcess) -> tuple[RecoveredShard, ...]:
    """Return the shards that a stopped process would recover at its next start."""
    store = open_store(process.data_dir, cluster_id=None, host=process.host)
    try:
        return store.recover().shards
    finally:
        store.close()


def test_a_host_stops_under_load_without_failing_any_write(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster, workload(cluster) as load:
        leader = cluster.busiest_leader()
        assert cluster.processes[leader].stop() == 0
        cluster.processes[leader].wait_for_event("stopping", signal="SIGTERM")
        cluster.processes[leader].wait_for_event("stopped")
        load.wait_for_more()
        cluster.start(leader)
        load.wait_for_more()


def test_the_next_start_has_nothing_to_replay(tmp_path: Path) -> None:
    with process_cluster(tmp_path, learners={101: (1,)}) as cluster:
        with workload(cluster):
            pass
        applied = {
            host: {status.shard: status.applied_index for status in reply.shards}
            for host in cluster.processes
            if (reply := cluster.status(host)) is not None
        }
        for host, process in reversed(cluster.processes.items()):
            process.send_signal(signal.SIGINT)
            assert process.exit_code() == 0
            for shard in stored_shards(process):
                assert shard.state.last_applied >= max(applied[host][shard.shard], shard.hard_state.commit_index)


def test_the_startup_check_of_a_large_state_is_logged_and_can_be_interrupted(tmp_path: Path) -> None:
    with process_cluster(tmp_path, hosts=1) as cluster:
        process = cluster.processes[1]
        assert process.stop() == 0
        os.truncate(process.data_dir / "state" / "data.mdb", LONG_CHECK_BYTES_MIN)
        book = process.data_dir / "peers.json"
        kept = book.rename(tmp_path / "book")
        os.mkfifo(book)  # Reading from the FIFO blocks the startup indefinitely.
        process.start()
        process.wait_for_event("checking-state", mib=LONG_CHECK_BYTES_MIN >> 20, percent=100)
        # Python does not notice a signal that arrives just before a system call that blocks forever.
        eventually(lambda: process_state(process.pid) == "S")
        assert process.stop() == 0
        kept.rename(book)
        process.start()
        cluster.wait_until_ready()
        assert process.stop() == 0
        process.wait_for_event("stopping")


def test_a_second_signal_aborts_the_graceful_shutdown(tmp_path: Path) -> None:
    limits = "[transport]\nlinger_ms = 60000\n"
    with process_cluster(tmp_path, hosts=1, limits=limits) as cluster:
        process = cluster.processes[1]
        with WireClient(process.endpoint) as client:
            client.hello()  # The client keeps its side open, so the shutdown waits for ``linger_ms``.
            process.send_signal(signal.SIGTERM)
            process.wait_for_event("stopping")
            process.send_signal(signal.SIGTERM)
            assert process.exit_code(within_seconds=5) == 128 + signal.SIGTERM
        process.wait_for_event("stop-cut-short", reason="SIGTERM came as well")


def test_an_aborted_shutdown_loses_no_write(tmp_path: Path) -> None:
    with process_cluster(tmp_path, hosts=1) as cluster, workload(cluster) as load:
        cluster.processes[1].send_signal(signal.SIGTERM)
        cluster.processes[1].send_signal(signal.SIGTERM)
        assert cluster.processes[1].exit_code() in (0, 128 + signal.SIGTERM)
        cluster.start(1)
        load.wait_for_more()


def test_a_learner_that_is_still_connecting_to_its_parent_stops_at_once(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, hosts=1, learners={101: (1,)})
    try:
        cluster.start(101)
        cluster.processes[101].wait_for_event("connect-failed", remote=str(cluster.endpoints[1]))
        assert cluster.processes[101].stop() == 0
        cluster.processes[101].wait_for_event("stopped")
    finally:
        cluster.destroy()


def test_a_stopping_host_transfers_its_leaderships(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster, workload(cluster) as load:
        leader = cluster.busiest_leader()
        terms = {shard.shard: shard.term for shard in cluster.view().shards if shard.leader == leader}
        assert cluster.processes[leader].stop() == 0
        for shard, term in terms.items():
            cluster.processes[leader].wait_for_event("transfer-began", shard=shard, term=term)
        load.wait_for_more()
        cluster.start(leader)
