"""After its first failed write a store rejects further writes, and all acknowledged data survives."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shardraft.config import Limits
from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.kv.commands import Stored
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.store import open_store
from tests.contracts.store_world import CLUSTER, HOST, append, entry, flush, recovered, state_at
from tests.storage.conftest import DiskWorld

MIB = 1 << 20


def test_a_full_lmdb_map_leaves_the_previous_flush_intact(used: Path, disk_world: DiskWorld) -> None:
    store = open_store(used, cluster_id=CLUSTER, host=HOST, map_bytes=2 * MIB)
    store.recover()
    with pytest.raises(StorageError) as caught:
        flush(store, state_at(1, 50, 2), {b"%03d" % number: Stored(1, b"x" * 50_000) for number in range(200)})
    assert f"the map of {used}/state ({2 * MIB} bytes) is full" in str(caught.value)
    assert "start the host again with a larger map size" in str(caught.value)
    with pytest.raises(StorageError, match="is full"):
        flush(store, state_at(1, 50, 2), {})
    store.close()
    again = disk_world.open(used)
    assert recovered(again, 1).state == state_at(1, 30, 2)
    assert again.get(1, b"000") == Stored(0, b"value-needle" * 20)


WRITE_UNTIL_FAILURE = """
import resource, sys
from pathlib import Path
from shardraft.errors import StorageError
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage.store import open_store
from tests.contracts.store_world import append, entry

store = open_store(Path(sys.argv[1]), cluster_id=None, host=None)
store.recover()
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (int(sys.argv[2]), hard))
last = 50
try:
    while last < 1000:
        append(store, LogWrite(1, 0, None, (entry(1, last + 1, 2, b"x" * 100_000),)))
        last += 1
except StorageError as error:
    print(error)
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
try:
    append(store, LogWrite(1, 0, None, (), HardState(9, 1, 40)))
except StorageError as error:
    print(error)
print(last)
"""


@pytest.mark.parametrize("file_bytes_max", [1 << 19, (1 << 20) - 1], ids=["in a segment", "making one"])
@pytest.mark.slow
def test_no_log_write_is_accepted_after_a_failed_one(used: Path, disk_world: DiskWorld, file_bytes_max: int) -> None:
    """This holds even once space is available again: a sync after a failed sync falsely reports success (fsyncgate)."""
    ran = subprocess.run(
        [sys.executable, "-c", WRITE_UNTIL_FAILURE, str(used), str(file_bytes_max)],
        capture_output=True,
        text=True,
        check=True,
    )
    first, second, last = ran.stdout.splitlines()
    assert f"writing to {used}/log failed" in first
    assert "a later one may lie; check the disk" in first
    assert second == first
    found = recovered(disk_world.open(used), 1)
    assert len(found.log.terms) == int(last)
    assert found.hard_state == HardState(2, 1, 40)


def test_an_invalid_append_writes_nothing_and_does_not_block_later_writes(used: Path, disk_world: DiskWorld) -> None:
    store = disk_world.open(used)
    store.recover()
    with pytest.raises(AssertionError, match="follow the log without a gap"):
        append(store, LogWrite(1, 0, None, (entry(1, 52, 2),), HardState(9, 9, 9)))
    assert recovered(store, 1).hard_state == HardState(2, 1, 40)
    append(store, LogWrite(1, 0, None, (entry(1, 51, 2),)))
    assert len(recovered(disk_world.crash(store), 1).log.terms) == 51


def test_nothing_is_written_before_the_log_was_recovered(used: Path, disk_world: DiskWorld) -> None:
    with pytest.raises(AssertionError, match="recovered before"):
        disk_world.open(used).commit_log([LogBatch((LogWrite(1, 0, None, (), HardState(1, 1, 1)),))])


def test_free_space_is_limited_by_the_disk_and_by_the_lmdb_map(used: Path) -> None:
    default_map = open_store(used, cluster_id=CLUSTER, host=HOST)
    assert 0 < default_map.space_for_state() <= 2 * Limits().state_bytes_max
    default_map.close()

    small_map = open_store(used, cluster_id=CLUSTER, host=HOST, map_bytes=200 * MIB)
    assert 6 * MIB < small_map.space_for_state() < 8 * MIB
    small_map.close()


@pytest.mark.linux
def test_a_full_state_accepts_deletes_and_reuses_the_freed_space(used: Path) -> None:
    """The map needs headroom: a delete writes pages before it frees any, and accepted writes must still be flushed."""
    store = open_store(used, cluster_id=CLUSTER, host=HOST, limits=Limits(state_bytes_max=4 * MIB))
    store.recover()
    keys = [b"%03d" % number for number in range(200)]
    flush(store, state_at(1, 50, 2), {key: Stored(1, b"x" * 50_000) for key in keys})
    full = store.disk_usage()
    assert 4 * MIB < 10 * MIB < full.state_bytes < 12 * MIB
    assert full.unused_bytes < MIB
    flush(store, state_at(1, 50, 2), dict.fromkeys(keys))
    emptied = store.disk_usage()
    assert emptied.state_bytes < MIB
    assert emptied.unused_bytes > 10 * MIB
    flush(store, state_at(1, 50, 2), {key: Stored(1, b"x" * 50_000) for key in keys})
    assert store.disk_usage().state_bytes + store.disk_usage().unused_bytes < 2 * full.state_bytes
    store.close()


def test_the_disk_usage_of_the_log_is_the_size_of_its_segments(used: Path) -> None:
    store = open_store(used, cluster_id=CLUSTER, host=HOST)
    assert store.disk_usage().log_bytes == 0
    store.recover()
    assert store.disk_usage().log_bytes == sum(path.stat().st_size for path in (used / "log").glob("segment-*"))
    assert store.disk_usage().disk_bytes == pytest.approx(shutil.disk_usage(used).free, rel=0.01)
    store.close()
