"""Hosts on disks that fail, on real file systems (``make test-mounts``)."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from shardraft_router import Router, ShardraftError
from tests.process.cluster import ProcessCluster, process_cluster
from tests.stages.mounts.disks import BlockDisk, block_disk, small_disk
from tests.stages.mounts.test_low_disks import call

VALUES = {b"key-%05d" % number: b"v" * 900 for number in range(4000)}


async def fill_state(router: Router) -> None:
    """Write so that the state's file ends with keys: the pages that startup needs move into freed, earlier pages."""
    keys = list(VALUES)
    for some in (keys, keys[:1000], *([key] for key in keys[:5])):
        await router.put_many({key: VALUES[key] for key in some})
        await router.admin.compact(1, 1)


def test_a_host_names_the_file_whose_sectors_cannot_be_read(tmp_path: Path) -> None:
    with (
        small_disk(tmp_path / "below", 120) as below,
        block_disk(below, 100, "-O", "^has_journal") as disk,
        process_cluster(tmp_path, hosts=1, shards=1) as cluster,
    ):
        call(cluster, fill_state)
        host = cluster.processes[1]
        assert host.stop() == 0
        state = host.data_dir / "state" / "data.mdb"
        shutil.move(state, disk.path / "data.mdb")
        state.symlink_to(disk.path / "data.mdb")
        os.sync()
        last_blocks = disk.blocks(disk.path / "data.mdb")[-100:]
        disk.mount_again()
        os.truncate(disk.image, last_blocks[0] * 4096)
        below.fill()
        host.start()
        assert host.exit_code() == 1
        host.wait_for_event("failed", reason=f"{state} cannot be read (Input/output error): replace this host")


async def write(router: Router, first: int, last: int) -> int:
    """Put keys one at a time, then flush them to the state. Returns how many puts were acknowledged."""
    for number in range(first, last):
        try:
            await router.put(b"key-%d" % number, os.urandom(15_000))
        except ShardraftError:
            return number - first
    try:
        await router.admin.compact(1, 1)
    except ShardraftError:
        pass
    return last - first


def blocks_to_lose(disk: BlockDisk, data_dir: Path, part: str) -> list[int]:
    """Return the disk blocks that the next write to the log or to the state will use."""
    if part == "state":
        end = disk.blocks(data_dir / "state" / "data.mdb")[-1]
        return [block for block in disk.free_blocks() if block > end][:500]
    segment = data_dir / "log" / "segment-00000001"
    end = len(segment.read_bytes().rstrip(b"\0")) // 4096
    return disk.blocks(segment)[end + 2 : end + 32]


@pytest.mark.parametrize("part", ["log", "state"])
def test_nothing_acknowledged_is_lost_after_a_sync_that_failed_once(tmp_path: Path, part: str) -> None:
    """One write fails because the backing disk is full. Then space is freed, and later a reboot is simulated."""
    with small_disk(tmp_path / "below", 412) as below, block_disk(below, 400, "-J", "size=8") as disk:
        Path(f"/sys/block/{Path(disk.device).name}/queue/max_sectors_kb").write_text("4")  # One page at a time.
        cluster = ProcessCluster(tmp_path, hosts=1, shards=1, data_dirs={1: disk.path / "1"})
        host = cluster.processes[1]
        try:
            cluster.start()
            cluster.wait_until_ready()
            call(cluster, lambda router: write(router, 0, 20))
            os.sync()
            disk.punch_holes(blocks_to_lose(disk, host.data_dir, part))
            below.fill()
            acknowledged = 20 + call(cluster, lambda router: write(router, 20, 30), seconds=3)
            assert host.exit_code() == 1
            below.free_space()
            cluster.start()
            cluster.wait_until_ready()
            acknowledged += call(cluster, lambda router: write(router, acknowledged, 50))
            assert host.stop() == 0
            disk.mount_again()
            cluster.start()
            cluster.wait_until_ready()
            keys = [b"key-%d" % number for number in range(acknowledged)]
            assert len(call(cluster, lambda router: router.get_many(keys))) == acknowledged
        finally:
            cluster.destroy()
