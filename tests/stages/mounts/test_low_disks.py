"""Hosts that run low on disk space, on real file systems (``make test-mounts``)."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import trio

from shardraft.requests import Refused
from shardraft_router import Router, blocking, open_router
from tests.drills.drill import cleared, drill, printed_findings, reported
from tests.eventually import eventually
from tests.process.cluster import ProcessCluster, process_cluster
from tests.stages.mounts.disks import small_disk

Answer = TypeVar("Answer")
SMALL = """
[limits]
disk_free_bytes_min = 32_000_000
disk_regained_bytes = 8_000_000
delete_free_bytes_min = 8_000_000
"""


def call(cluster: ProcessCluster, work: Callable[[Router], Awaitable[Answer]], seconds: float = 20) -> Answer:
    """Call ``work`` with a router for the cluster, and return its result."""

    async def main() -> Answer:
        async with open_router(cluster.voter_endpoints, timeout_seconds=seconds) as router:
            return await work(router)

    return trio.run(main)


async def put_everywhere(router: Router) -> None:
    """Put keys of all shards one at a time, each with a timeout of two seconds."""
    for number in range(60):
        await router.put(b"key-%d" % number, b"value", timeout_seconds=2)


def test_writes_continue_while_one_host_is_low_on_disk_space(tmp_path: Path) -> None:
    with (
        small_disk(tmp_path / "small", 200) as disk,
        process_cluster(tmp_path, shards=6, limits=SMALL, data_dirs={3: disk.path / "3"}) as cluster,
    ):
        eventually(lambda: {shard.leader for shard in cluster.view().shards} == {1, 2, 3})
        disk.fill(leave_megabytes=20)
        eventually(lambda: {shard.leader for shard in cluster.view().shards} == {1, 2})
        call(cluster, put_everywhere)
        status = cluster.status(3)
        assert status is not None
        assert status.room.refused is Refused.PUTS
        cluster.processes[3].wait_for_event("disk-space", is_low=True)
        disk.free_space()
        eventually(lambda: {shard.leader for shard in cluster.view().shards} == {1, 2, 3})


def test_the_log_is_compacted_to_fit_a_small_disk(tmp_path: Path) -> None:
    """Overwrites 3 MB of values until twice the disk's capacity has been written."""

    async def overwrite(router: Router) -> None:
        for _ in range(107):
            await router.put_many({b"key-%d" % number: os.urandom(10_000) for number in range(300)})

    with (
        small_disk(tmp_path / "small", 160) as disk,
        process_cluster(tmp_path, hosts=1, shards=2, limits=SMALL, data_dirs={1: disk.path / "1"}) as cluster,
    ):
        call(cluster, overwrite)


def size_of(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:  # The host may delete a segment after the test has listed it.
        return 0


def test_compaction_deletes_log_segments(tmp_path: Path) -> None:
    async def write_and_cut(router: Router) -> None:
        await router.put_many({b"key-%d" % number: os.urandom(10_000) for number in range(3000)})
        for shard in (1, 2):
            await router.admin.compact(shard, 1)

    with process_cluster(tmp_path, hosts=1, shards=2) as cluster:
        call(cluster, write_and_cut)
        log = cluster.processes[1].data_dir / "log"
        eventually(lambda: sum(map(size_of, log.glob("segment-*"))) < 12_000_000, within_seconds=5)


def test_a_voter_without_disk_space_for_a_learners_snapshot_keeps_running(tmp_path: Path) -> None:
    async def write(router: Router) -> None:
        for first in range(0, 60, 4):
            await router.put_many({b"key-%d" % (first + number): os.urandom(1 << 20) for number in range(4)})
        await router.admin.compact(1, 1)

    with small_disk(tmp_path / "small", 160) as disk:
        cluster = ProcessCluster(
            tmp_path, hosts=1, shards=1, learners={101: (1,)}, limits=SMALL, data_dirs={1: disk.path / "1"}
        )
        try:
            cluster.start(1)
            eventually(lambda: cluster.view().all_led and cluster.view().shards)
            call(cluster, write)
            log = cluster.processes[1].data_dir / "log"
            eventually(lambda: sum(map(size_of, log.glob("segment-*"))) < 12_000_000)
            disk.fill(leave_megabytes=45)
            cluster.start(101)
            cluster.processes[1].wait_for_event("copy-impossible", reason="free some disk space")
            call(cluster, lambda router: router.get(b"key-1"))
            assert cluster.processes[1].stop() == 0
        finally:
            cluster.destroy()


@drill("disk-low")
def test_other_files_are_removed_before_they_fill_the_disk(tmp_path):
    with (
        small_disk(tmp_path / "disk", 700) as disk,
        process_cluster(tmp_path, hosts=1, shards=1, data_dirs={1: disk.path / "data"}) as cluster,
        blocking.open_router(cluster.voter_endpoints) as router,
    ):
        findings = printed_findings(*cluster.voter_endpoints)
        disk.fill(leave_megabytes=350)
        assert "delete keys" not in reported(findings, "disk-low", remedy="remove other files").remedy
        router.put("key", b"value")
        disk.free_space()
        cleared(findings, "disk-low")
        assert router.get("key") == b"value"
