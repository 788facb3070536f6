"""A snapshot fails if its file cannot be written or read, and the store stays usable."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardraft.errors import SnapshotFailed, SnapshotRefused, StorageError
from shardraft.kv.commands import Stored
from shardraft.storage import store as store_module
from tests.contracts.store_world import flush, state_at
from tests.storage.conftest import DiskWorld

MIB = 1 << 20


def test_the_error_for_a_snapshot_that_does_not_fit_states_its_size_and_the_free_space(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    flush(store, state_at(1, 50, 2), {b"%03d" % number: Stored(1, b"x" * (MIB // 10)) for number in range(100)})
    monkeypatch.setattr(store._outgoing, "_space_bytes", lambda: 3 * MIB)
    with pytest.raises(
        SnapshotFailed, match=r"a snapshot of shard 1 takes 10\.\d MiB, and the disk has 3\.0 MiB above"
    ):
        store.spool_snapshot(1, 1)
    assert list((used / "copies").iterdir()) == []


def test_spooling_fails_if_the_disk_fills_up_meanwhile(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    free_space = iter([MIB * 100, 10_000, 5_000, 0])
    monkeypatch.setattr(store._outgoing, "_space_bytes", lambda: next(free_space))
    with pytest.raises(SnapshotFailed, match="takes more than"):
        store.spool_snapshot(1, 1)
    assert list((used / "copies").iterdir()) == []


def test_a_missing_snapshot_directory_fails_only_snapshots(used: Path, disk_world: DiskWorld) -> None:
    """The same happens if the disk has no inodes left, or another user owns the directory."""
    store = disk_world.open(used)
    store.spool_snapshot(1, 1)
    shutil.rmtree(used / "copies")
    with pytest.raises(SnapshotFailed, match="cannot be made"):
        store.spool_snapshot(1, 2)
    store.drop_snapshot(1)
    flush(store, state_at(1, 50, 2), {b"000": Stored(1, b"goes on")})


def test_an_io_error_on_a_snapshot_file_fails_the_snapshot(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    store.spool_snapshot(1, 1)

    def fail(*_: object) -> int:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "pwrite", fail)
    with pytest.raises(SnapshotFailed, match="cannot be written"):
        store.spool_snapshot(1, 2)
    monkeypatch.setattr(os, "pread", fail)
    with pytest.raises(SnapshotFailed, match="cannot be read"):
        store.read_chunk(1, 1)


def test_leftover_snapshot_files_are_deleted_before_startup_writes_anything(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The leftover files may be the reason why the disk is full."""
    (used / "copies").mkdir(exist_ok=True)
    (used / "copies" / "outgoing-7").write_bytes(b"left")

    def full(*_: object) -> None:
        raise StorageError("the disk is full")

    monkeypatch.setattr(store_module, "migrate_log", full)
    with pytest.raises(StorageError, match="the disk is full"):
        disk_world.open(used)
    assert list((used / "copies").iterdir()) == []


def test_installing_a_refused_snapshot_reports_its_first_bad_chunk(used: Path, disk_world: DiskWorld) -> None:
    store = disk_world.open(used)
    index, term, _ = store.spool_snapshot(1, 1)
    store.stage_chunk(1, 0, store.read_chunk(1, 0))
    for number, chunk in ((1, b"of another program"), (2, store.read_chunk(1, 2))):
        with pytest.raises(SnapshotRefused):
            store.stage_chunk(1, number, chunk)
    with pytest.raises(SnapshotRefused, match="chunk 1 of a snapshot is damaged"):
        store.install_snapshot(1, index, term)


@pytest.mark.parametrize(("disk_mib", "space_mib"), [(128, 96), (400, 300), (2048, 1920)])
def test_the_reserve_on_a_small_disk_leaves_space_for_snapshots(disk_world, monkeypatch, disk_mib, space_mib):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=disk_mib << 20))
    monkeypatch.setattr("shardraft.storage.directory.DataDirectory.free_bytes", lambda _: disk_mib << 20)
    assert disk_world.make_store().space_for_snapshots() == space_mib << 20


def test_an_error_context_does_not_make_a_failed_snapshot_fatal(disk_world):
    with pytest.raises(SnapshotFailed), disk_world.make_store().state.error_context("digests"):
        raise SnapshotFailed("the map is nearly full")
