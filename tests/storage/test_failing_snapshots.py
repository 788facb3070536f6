"""Copies whose files cannot be written or read: they fail, and the store goes on."""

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


def test_who_has_no_room_for_a_copy_hears_its_size_and_the_room(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    flush(store, state_at(1, 50, 2), {b"%03d" % number: Stored(1, b"x" * (MIB // 10)) for number in range(100)})
    monkeypatch.setattr(store._outgoing, "_room_bytes", lambda: 3 * MIB)
    with pytest.raises(
        SnapshotFailed, match=r"a snapshot of shard 1 takes 10\.\d MiB, and the disk has 3\.0 MiB above"
    ):
        store.spool_snapshot(1, 1)
    assert list((used / "copies").iterdir()) == []


def test_a_disk_that_others_fill_while_a_copy_is_made_ends_the_copy(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    room = iter([MIB * 100, 10_000, 5_000, 0])
    monkeypatch.setattr(store._outgoing, "_room_bytes", lambda: next(room))
    with pytest.raises(SnapshotFailed, match="takes more than"):
        store.spool_snapshot(1, 1)
    assert list((used / "copies").iterdir()) == []


def test_a_copy_that_will_not_fit_is_refused_before_most_of_it_came(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    _, _, chunks = store.spool_snapshot(1, 1)
    assert chunks > 8
    size = (used / "copies" / "outgoing-1").stat().st_size
    monkeypatch.setattr(store._incoming, "_space_for_files", lambda: size)
    store.stage_chunk(1, 0, store.read_chunk(1, 0))
    with pytest.raises(SnapshotFailed, match="more, and the disk has"):
        store.stage_chunk(1, 1, store.read_chunk(1, 1))
    assert not (used / "copies" / "incoming-1").exists()


def test_without_a_directory_for_them_copies_fail_and_nothing_else(used: Path, disk_world: DiskWorld) -> None:
    """As where the disk has no inodes left, or the directory belongs to somebody else."""
    store = disk_world.open(used)
    store.spool_snapshot(1, 1)
    first = store.read_chunk(1, 0)
    shutil.rmtree(used / "copies")
    with pytest.raises(SnapshotFailed, match="cannot be made"):
        store.spool_snapshot(1, 2)
    with pytest.raises(SnapshotFailed, match="cannot be made"):
        store.stage_chunk(1, 0, first)
    store.drop_snapshot(1)
    flush(store, state_at(1, 50, 2), {b"000": Stored(1, b"goes on")})


def test_an_error_of_the_disk_under_a_copy_ends_the_copy(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = disk_world.open(used)
    store.spool_snapshot(1, 1)
    chunks = [store.read_chunk(1, number) for number in range(2)]
    store.stage_chunk(1, 0, chunks[0])

    def fail(*_: object) -> int:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "pwrite", fail)
    with pytest.raises(SnapshotFailed, match="cannot be written"):
        store.spool_snapshot(1, 2)
    with pytest.raises(SnapshotFailed, match="cannot be written"):
        store.stage_chunk(1, 1, chunks[1])
    monkeypatch.setattr(os, "pread", fail)
    with pytest.raises(SnapshotFailed, match="cannot be read"):
        store.read_chunk(1, 1)
    monkeypatch.undo()
    with pytest.raises(SnapshotRefused, match="no snapshot of shard 1 is staged"):
        store.install_snapshot(1, 30, 2)


def test_what_a_crash_left_of_copies_goes_before_anything_is_written(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be what fills the disk."""
    (used / "copies").mkdir(exist_ok=True)
    (used / "copies" / "outgoing-7").write_bytes(b"left")

    def full(*_: object) -> None:
        raise StorageError("the disk is full")

    monkeypatch.setattr(store_module, "take_over", full)
    with pytest.raises(StorageError, match="the disk is full"):
        disk_world.open(used)
    assert list((used / "copies").iterdir()) == []


def test_the_install_of_a_copy_with_a_bad_chunk_says_what_was_bad(used: Path, disk_world: DiskWorld) -> None:
    store = disk_world.open(used)
    index, term, _ = store.spool_snapshot(1, 1)
    store.stage_chunk(1, 0, store.read_chunk(1, 0))
    for number, chunk in ((1, b"of another program"), (2, store.read_chunk(1, 2))):
        with pytest.raises(SnapshotRefused):
            store.stage_chunk(1, number, chunk)
    with pytest.raises(SnapshotRefused, match="chunk 1 of a snapshot is damaged"):
        store.install_snapshot(1, index, term)


@pytest.mark.parametrize(("disk_mib", "room_mib"), [(128, 96), (1020, 765), (2048, 1792)])
def test_the_reserve_leaves_a_small_disk_room_for_copies(disk_world, monkeypatch, disk_mib, room_mib):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=disk_mib << 20))
    monkeypatch.setattr("shardraft.storage.directory.DataDirectory.free_bytes", lambda _: disk_mib << 20)
    assert disk_world.make_store().space_for_snapshots() == room_mib << 20
