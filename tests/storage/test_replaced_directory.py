"""An open store keeps to its directory if that is renamed or replaced, and accepts no write once it is deleted."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.kv.commands import Stored
from shardraft.platform import pinned_directory
from shardraft.platform.pinned_directory import PinnedDirectory
from shardraft.raft.ready import LogWrite
from shardraft.server.network.peer_book import PeerBook
from shardraft.storage.store import DiskStore
from tests.contracts.store_world import append, entry, flush, read, state_at
from tests.storage.conftest import DiskWorld, used_store

LARGE = [entry(1, index, 2, bytes([index]) * 300_000) for index in range(51, 61)]
"""Entries that fill several log segments."""


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def rename_parent(live: Path, other: Path) -> Path:
    old = live.parent.rename(live.parent.with_name("old"))
    live.parent.mkdir()
    other.rename(live)
    return old / live.name


def rename_directory(live: Path, other: Path) -> Path:
    old = live.rename(live.with_name("old"))
    other.rename(live)
    return old


def switch_symlink(live: Path, other: Path) -> Path:
    old = live.resolve()
    live.unlink()
    live.symlink_to(other)
    return old


def move_contents(live: Path, other: Path) -> Path:
    old = live.with_name("old")
    old.mkdir()
    for source, target in ((live, old), (other, live)):
        for path in list(source.iterdir()):
            path.rename(target / path.name)
    return old


def opened_at(live: Path, disk_world: DiskWorld, *, is_symlink: bool = False) -> DiskStore:
    directory = disk_world.close(used_store(disk_world))
    live.parent.mkdir()
    if is_symlink:
        live.symlink_to(directory)
    else:
        directory.rename(live)
    store = disk_world.open(live)
    store.recover()
    return store


@pytest.mark.sweep
@pytest.mark.parametrize("replace", [rename_directory, rename_parent, switch_symlink, move_contents])
def test_a_store_never_touches_the_directory_that_replaced_its_own(disk_world, used, tmp_path, replace):
    live = tmp_path / "parent" / "live"
    store = opened_at(live, disk_world, is_symlink=replace is switch_symlink)
    book = PeerBook(store.pinned_path, store.check_directory)
    old = replace(live, used)
    before = files_in(live)

    for each in LARGE:
        append(store, LogWrite(1, 0, None, (each,)))
        while step := store.prepare_log():
            step()
    assert read(store, 1, 50, 51)  # This reopens the first segment.
    flush(store, state_at(1, 40, 2), {b"key": Stored(300, b"value")})
    store.spool_snapshot(1, 1)
    store.stage_chunk(1, 0, store.read_chunk(1, 0))
    if replace is move_contents:
        for write in (lambda: book.fence([2]), lambda: store.mark_superseded("outdated")):
            with pytest.raises(StorageError, match=f"{live}/log was deleted or moved"):
                write()
    else:
        book.fence([2])
        assert (old / "peers.json").exists()
    assert files_in(live) == before
    disk_world.close(store)
    assert files_in(live) == before

    again = disk_world.open(old)
    again.recover()
    assert read(again, 1, 51, 61, 1 << 30) == [each.encoded for each in LARGE]
    assert again.get(1, b"key") == Stored(300, b"value")


@pytest.mark.parametrize("part", ["", "log"])
def test_no_write_succeeds_after_the_log_was_deleted(disk_world, tmp_path, part):
    live = tmp_path / "parent" / "live"
    store = opened_at(live, disk_world)
    shutil.rmtree(live / part)
    (live / part).mkdir()
    with pytest.raises(StorageError, match=f"{live}/log was deleted or moved"):
        store.commit_log([LogBatch((LogWrite(1, 0, None, (entry(1, 51, 2),)),))])
    assert not list((live / part).iterdir())


@pytest.mark.parametrize("part", ["state", "state/data.mdb"])
def test_a_deleted_state_is_detected(disk_world, part):
    store = used_store(disk_world)
    store.check_directory()
    (shutil.rmtree if part == "state" else Path.unlink)(store.directory / part)
    with pytest.raises(StorageError, match=f"{store.directory / part} was deleted or moved"):
        store.check_directory()


def test_a_system_without_paths_for_open_directories_detects_a_replacement(disk_world, used, tmp_path, monkeypatch):
    monkeypatch.setattr(pinned_directory, "_PATHS_BY_IDENTITY", ())
    live = tmp_path / "parent" / "live"
    store = opened_at(live, disk_world)
    store.check_directory()
    rename_directory(live, used)
    with pytest.raises(StorageError, match="was deleted or moved"):
        store.check_directory()


def test_messages_show_the_name_by_which_a_directory_was_opened(tmp_path):
    (tmp_path / "log").mkdir()
    with PinnedDirectory(tmp_path) as outer, PinnedDirectory(outer.path / "log") as inner:
        assert f"{outer.path} {(inner.path / 'a').with_name('b')}" == f"{tmp_path} {tmp_path}/log/b"
