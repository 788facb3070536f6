"""Startup trusts the disk and not the page cache, which may hold unwritten data after a failed sync."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.raft.ready import LogWrite
from shardraft.storage.store import open_store
from tests.contracts.store_world import CLUSTER, HOST, append, entry, flush, recovered, state_at
from tests.storage.conftest import DiskWorld


class ForgetfulDisk:
    """Simulates a page cache that differs from the disk.

    The real files play the cache, and the directory ``held`` plays the disk. Evicting a file replaces its content with
    that in ``held``. As in Linux, a file is evicted only if it was synced first.
    """

    def __init__(self, directory: Path, held: Path, patch: pytest.MonkeyPatch) -> None:
        self._directory = directory
        self._held = held
        self._synced: set[int] = set()
        self._sync = os.fsync
        patch.setattr(os, "fsync", self._fsync)
        patch.setattr(os, "posix_fadvise", self._advise)

    def _fsync(self, descriptor: int) -> None:
        self._sync(descriptor)
        self._synced.add(os.fstat(descriptor).st_ino)

    def _advise(self, descriptor: int, offset: int, size: int, advice: int) -> None:
        if advice == os.POSIX_FADV_RANDOM:
            return
        assert (offset, size, advice) == (0, 0, os.POSIX_FADV_DONTNEED)
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        held = self._held / path.relative_to(self._directory)
        if os.fstat(descriptor).st_ino in self._synced and held.exists():
            path.write_bytes(held.read_bytes())


@pytest.mark.linux
def test_a_start_reads_every_file_from_the_disk(
    used: Path, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No write of the last run reached the disk, so any file read from the cache would contradict the others."""
    held = used.with_name("held")
    (used / "peers.json").write_text("held")
    shutil.copytree(used, held)
    store = disk_world.open(used)
    store.recover()
    append(store, LogWrite(1, 0, None, (entry(1, 51, 2),)))
    flush(store, state_at(1, 51, 2), {b"000": Stored(7, b"never written")})
    start = store.identity.incarnation
    disk_world.close(store)
    (used / "peers.json").write_text("remembered")

    ForgetfulDisk(used.resolve(), held, monkeypatch)
    again = disk_world.open(used)
    assert again.identity.incarnation == start
    found = recovered(again, 1)
    assert (len(found.log.terms), found.state) == (50, state_at(1, 30, 2))
    assert again.get(1, b"000") == Stored(0, b"value-needle" * 20)
    assert (used / "peers.json").read_text() == "held"


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["", "identity", "log", "log/segment-00000001", "state", "state/data.mdb"])
def test_a_failed_sync_at_startup_aborts_before_anything_is_changed(
    used: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    sync, identity = os.fsync, (used / "identity").read_bytes()
    failing = (used / name).stat().st_ino

    def fail(descriptor: int) -> None:
        if os.fstat(descriptor).st_ino == failing:
            raise OSError(5, "Input/output error")
        sync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(StorageError) as caught:
            open_store(used, cluster_id=CLUSTER, host=HOST)
    assert str(caught.value).startswith(f"writing to {used / name} failed ([Errno 5] Input/output error)")
    assert "check the disk, then start it again" in str(caught.value)
    assert (used / "identity").read_bytes() == identity
    assert not (used / "identity.starting").exists()
    open_store(used, cluster_id=CLUSTER, host=HOST).close()


def test_a_failed_sync_of_a_lock_file_does_not_prevent_startup(used: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux reports a failed write to the next process that syncs the file, even long after the writer has exited."""
    sync, locks = os.fsync, {(used / name).stat().st_ino for name in ("lock", "state/lock.mdb")}

    def fail(descriptor: int) -> None:
        if os.fstat(descriptor).st_ino in locks:
            raise OSError(28, "No space left on device")
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", fail)
    open_store(used, cluster_id=CLUSTER, host=HOST).close()
