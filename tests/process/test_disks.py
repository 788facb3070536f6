"""A host starts only from its own latest data directory. Otherwise it exits with code 1 and logs what to do."""

from __future__ import annotations

import os
import re
import resource
import shutil
from pathlib import Path

import pytest
import trio

from shardraft.types import HostId
from shardraft_router import Delete, Router, ShardraftError, open_router
from tests.ports import reserve_port
from tests.process.cluster import ProcessCluster, process_cluster
from tests.process.server_process import ServerProcess
from tests.process.workload import workload

pytestmark = pytest.mark.slow


def refusal_of(process: ServerProcess) -> str:
    """Start a process that must fail with exit code 1, and return the reason from its last log event."""
    process.start()
    assert process.exit_code() == 1
    assert process.events[-1]["event"] == "failed"
    assert process.events[-1]["level"] == "error"
    return str(process.events[-1]["reason"])


def stopped(cluster: ProcessCluster, host: HostId) -> ServerProcess:
    process = cluster.processes[host]
    assert process.stop() == 0
    return process


def test_a_wiped_disk_under_a_known_id_is_refused(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster, workload(cluster) as load:
        victim = stopped(cluster, 3)
        kept = victim.data_dir.rename(tmp_path / "kept")
        output = refusal_of(victim)
        assert "the disk was wiped or is not mounted" in output
        assert "Bring back its newest data directory, add --rejoin-if-empty, or start a host with an id" in output
        assert "shardraft backup and shardraft restore" in output
        shutil.rmtree(victim.data_dir)
        kept.rename(victim.data_dir)
        cluster.start(3)  # With its original disk, the host is accepted again.
        load.wait_for_more()


def test_an_old_copy_of_the_disk_is_refused(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster:
        victim = stopped(cluster, 3)
        old = shutil.copytree(victim.data_dir, tmp_path / "old")
        cluster.start(3)
        cluster.wait_until_ready()
        with workload(cluster):
            stopped(cluster, 3)
            newest = victim.data_dir.rename(tmp_path / "newest")
            old.rename(victim.data_dir)
            output = refusal_of(victim)
            assert "the disk was wiped or is an old copy" in output
            # Each start increments the incarnation, but the old copy must never catch up with the latest disk.
            for _ in range(3):
                assert output in refusal_of(victim)
            shutil.rmtree(victim.data_dir)
            newest.rename(victim.data_dir)
            cluster.start(3)


def test_a_learner_with_a_wiped_disk_is_rebuilt(tmp_path: Path) -> None:
    with process_cluster(tmp_path, learners={101: (1,)}) as cluster, workload(cluster) as load:
        shutil.rmtree(stopped(cluster, 101).data_dir)
        load.wait_for_more()
        cluster.start(101)


def test_a_disk_failure_stops_only_the_affected_host(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster, workload(cluster) as load:
        victim = cluster.processes[cluster.busiest_leader()]
        resource.prlimit(victim.pid, resource.RLIMIT_FSIZE, (0, 0))  # Makes every file write fail.
        assert victim.exit_code() == 1
        victim.wait_for_event("failed", reason="this host stops, since after a failed sync a later one may lie")
        load.wait_for_more()
        victim.start()
        load.wait_for_more()


def test_a_full_state_accepts_only_deletes_until_space_is_freed(tmp_path: Path) -> None:
    keys = [b"{key}-%d" % number for number in range(40)]

    async def put_until_it_is_refused(router: Router) -> None:
        while True:
            await router.put(b"more", b"value", timeout_seconds=1.5)

    async def fill_and_empty(router: Router) -> None:
        for first in range(0, 40, 4):
            await router.put_many({key: os.urandom(1 << 20) for key in keys[first : first + 4]})
        await router.admin.compact(1, 1)
        with pytest.raises(
            ShardraftError, match="takes deletes only, and no other host has more disk space: its state holds"
        ):
            await put_until_it_is_refused(router)
        await router.batch([Delete(key) for key in keys])
        await router.put(b"more", b"value")

    async def main() -> None:
        async with open_router(cluster.voter_endpoints) as router:
            await fill_and_empty(router)

    limits = "[limits]\nstate_bytes_max = 30_000_000\n"
    with process_cluster(tmp_path, hosts=1, shards=1, limits=limits) as cluster:
        trio.run(main)


@pytest.fixture
def single(tmp_path: Path) -> ProcessCluster:
    """A cluster of one host that ran once and stopped."""
    with process_cluster(tmp_path, hosts=1) as cluster:
        stopped(cluster, 1)
        return cluster


def test_the_disk_of_another_cluster_is_refused(single: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = ProcessCluster(tmp_path / "other", hosts=1)
    output = refusal_of(other.process(1, single.processes[1].data_dir))
    assert f"{single.processes[1].data_dir} belongs to another cluster than these options describe" in output
    assert "--peer ids, --shards, --partitioning or --cluster" in output


def test_the_disk_of_another_host_is_refused(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    three = ProcessCluster(tmp_path / "other", hosts=3)
    first = three.processes[1]
    first.start()
    first.wait_for_event("started")
    assert first.stop() == 0
    output = refusal_of(three.process(2, first.data_dir))
    assert f"{first.data_dir} belongs to host 1, not to host 2" in output


@pytest.mark.parametrize("name", ["log/segment-00000001", "state/data.mdb"])
@pytest.mark.parametrize("bytes_left", [0, 1000, 10_000])
def test_a_truncated_data_file_is_refused(single: ProcessCluster, name: str, bytes_left: int) -> None:
    process = single.processes[1]
    path = process.data_dir / name
    os.truncate(path, bytes_left)
    output = refusal_of(process)
    assert str(path.parent) in output
    assert re.search("under a new (host )?id|put back the one that belongs here", output)


def test_a_lost_identity_file_is_refused(single: ProcessCluster) -> None:
    process = single.processes[1]
    (process.data_dir / "identity").unlink()
    assert str(process.data_dir) in refusal_of(process)


def test_a_directory_with_unrelated_files_is_refused_and_left_unchanged(single: ProcessCluster, tmp_path: Path) -> None:
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    (theirs / "letter.txt").write_text("dear diary")
    assert f"{theirs} is not empty (letter.txt is there)" in refusal_of(single.process(1, theirs))
    assert sorted(path.name for path in theirs.iterdir() if path.name != "lock") == ["letter.txt"]


def test_a_second_process_on_a_data_directory_is_refused(tmp_path: Path) -> None:
    with process_cluster(tmp_path, hosts=1) as cluster:
        first = cluster.processes[1]
        second = ServerProcess(
            "learner", 101, ProcessCluster(tmp_path, hosts=1).endpoints[1], first.data_dir, "--parent", "127.0.0.1:1"
        )
        try:
            assert "belongs to host 1, not to host 101" in refusal_of(second)
        finally:
            second.destroy()
        again = ProcessCluster(tmp_path, hosts=1).process(1, first.data_dir)
        try:
            assert f"{first.data_dir} is in use by process {first.pid}" in refusal_of(again)
        finally:
            again.destroy()


def test_a_port_in_use_is_reported_before_the_data_directory_is_created(tmp_path: Path) -> None:
    with process_cluster(tmp_path, hosts=1) as cluster:
        again = cluster.process(1, tmp_path / "fresh")
        try:
            assert refusal_of(again) == f"cannot listen on {again.endpoint}: Address already in use"
            assert not (tmp_path / "fresh").exists()
        finally:
            again.destroy()


def test_listening_on_a_non_loopback_address_without_tls_requires_insecure(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, hosts=1)
    for kind, more in (("host", f"--peer=1={cluster.endpoints[1]}"), ("learner", "--parent=127.0.0.1:1")):
        process = ServerProcess(
            kind, 1, cluster.endpoints[1], tmp_path / "data", more, "--listen", f"0.0.0.0:{reserve_port()}"
        )
        try:
            process.start()
            assert process.exit_code() == 2
            output = process.events[-1]["reason"]
            assert output.startswith("refusing to listen on 0.0.0.0")
            assert "--insecure" in output
        finally:
            process.destroy()
        assert not (tmp_path / "data").exists()
