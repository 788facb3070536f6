"""The state's map fits a limit on address space, and neither writes nor snapshots fill it."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed, StorageError
from shardraft.storage import map_size
from shardraft.storage.snapshots.outgoing import MAP_SHARE_KEPT_FREE, PACED_GROWTH_MAX
from shardraft.storage.store import open_store
from tests.storage.conftest import used_store

GIB = 1 << 30


@pytest.mark.parametrize(
    ("limit", "map_bytes", "quota"),
    [
        (None, 128 * GIB, 64 * GIB),
        (999 * GIB, 128 * GIB, 64 * GIB),
        (16 * GIB, 8 * GIB, 4 * GIB),
        (GIB, GIB // 2, GIB // 8),
    ],
)
def test_the_map_and_the_quota_fit_the_limit(disk_world, monkeypatch, limit, map_bytes, quota):
    monkeypatch.setattr(map_size, "address_space_limit", lambda: limit)
    assert disk_world.make_store().state.lmdb.info()["map_size"] == map_bytes
    assert map_size.fitting_quota(64 * GIB) == quota


@pytest.mark.parametrize(("free_gib", "map_gib"), [(128, 128), (127, 32), (3, 1)])
@pytest.mark.parametrize("limit", [None, 2048 * GIB])
def test_the_map_and_the_quota_fit_a_small_address_space(disk_world, monkeypatch, limit, free_gib, map_gib):
    monkeypatch.setattr(map_size, "address_space_limit", lambda: limit)
    monkeypatch.setattr(map_size, "can_reserve", lambda size_bytes: size_bytes <= free_gib * GIB)
    assert disk_world.make_store().state.lmdb.info()["map_size"] == map_gib * GIB
    assert map_size.fitting_quota(64 * GIB) == map_gib * GIB // 2


@pytest.mark.parametrize("configured", [1 << 60, 1 << 63])
def test_a_quota_beyond_any_address_space_is_lowered(used, configured):
    quota = map_size.fitting_quota(configured)
    assert GIB <= quota < configured
    # A host passes the lowered quota, and an offline command the configured one.
    for given in (quota, configured):
        with closing(open_store(used, cluster_id=None, host=None, limits=Limits(state_bytes_max=given))) as store:
            assert store.state.map_bytes == 2 * quota
            assert (used / "state" / "data.mdb").stat().st_size < 1 << 20


def test_a_state_file_beyond_the_limit_is_refused(disk_world, used, monkeypatch):
    monkeypatch.setattr(map_size, "address_space_limit", lambda: GIB)
    os.truncate(used / "state" / "data.mdb", GIB)
    with pytest.raises(StorageError, match=r"has 1,024 MiB.*raise ulimit -v"):
        disk_world.open(used)


def test_a_snapshot_fails_before_writes_beside_it_fill_the_map(disk_world, monkeypatch):
    store = used_store(disk_world)
    free = [store.state.map_bytes // MAP_SHARE_KEPT_FREE]
    monkeypatch.setattr(store.state, "free_bytes", lambda: free[-1])
    monkeypatch.setattr(store._outgoing._pace, "yield_to_loop", lambda: free.append(free[0] - 1))
    with pytest.raises(SnapshotFailed, match="raise state_bytes_max"):
        store.spool_snapshot(1, 1)
    assert store.spool_snapshot(1, 2), "a file that no longer grows does not prevent snapshots"


@pytest.mark.parametrize(("excess_bytes", "is_paced"), [(0, True), (1, False)])
def test_a_snapshot_stops_pausing_once_the_state_file_has_grown(disk_world, monkeypatch, excess_bytes, is_paced):
    store, pauses = used_store(disk_world), []
    store.pin_snapshots({1: 1})
    file_bytes = int(PACED_GROWTH_MAX * store.state.used_bytes()) + excess_bytes
    monkeypatch.setattr(store.state, "used_bytes", lambda: file_bytes)
    monkeypatch.setattr(store._outgoing._pace, "yield_to_loop", lambda: pauses.append(1))
    store.spool_snapshot(1, 1)
    assert bool(pauses) == is_paced


@pytest.mark.linux
def test_spooled_snapshots_keep_no_file_open(disk_world):
    store = used_store(disk_world)
    store.spool_snapshot(1, 1)
    assert store.read_chunk(1, 0)
    open_files = {path.resolve() for path in Path("/proc/self/fd").iterdir()}
    (spooled,) = (store.directory / "copies").iterdir()
    assert spooled.resolve() not in open_files
