"""A failed system call or an inconsistent file becomes a ``StorageError`` that names the cause."""

import errno
import json
import os
import shutil
import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import attrs
import lmdb
import pytest

from shardraft.config import Limits
from shardraft.errors import SnapshotFailed, StorageError
from shardraft.raft.ready import HardState, LogWrite
from shardraft.storage import identity, identity_record, inspection, verify
from shardraft.storage.directory import LOCK_NAME, DataDirectory
from shardraft.storage.inspection import dry_run
from shardraft.storage.limits_file import forget_limits, write_limits
from shardraft.storage.log.blocks import ItemKind
from shardraft.storage.log.shard_logs import hard_state_item
from shardraft.storage.log.start import verify_entry
from shardraft.storage.shrink import shrink_state
from shardraft.storage.state.pages import check_pages
from shardraft.wire.stored import encode_identity
from tests.contracts.store_world import CLUSTER, HOST, append, entries, entry, read, recovered, scanned, started
from tests.storage.conftest import used_store, write_block

PATHS = DataDirectory(Path())


def fail(*_, **__):
    raise OSError(errno.EIO, "Input/output error")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("name", "reason"),
    [
        (LOCK_NAME, "cannot be used"),
        (PATHS.identity, "cannot be read"),
        (PATHS.superseded, "cannot be read"),
        ("log/identity", "cannot be read"),
        ("log/identity.tmp", "writing to .* failed"),
        ("state/data.mdb", "cannot be read"),
        ("state/lock.mdb", "cannot be opened"),
    ],
    ids=str,
)
def test_a_file_that_cannot_be_opened_fails_only_that_start(used, disk_world, tmp_path, name, reason):
    """A directory takes the file's place, because permissions do not stop root."""
    path, kept = used / name, tmp_path / "kept"
    if path.exists():
        path.rename(kept)
    path.mkdir()
    with pytest.raises(StorageError, match=f"{reason}.*Is a directory"):
        disk_world.open(used)
    path.rmdir()
    if kept.exists():
        kept.rename(path)
    assert recovered(disk_world.open(used), 1).hard_state == HardState(2, 1, 40)


WRITES = {
    "create": lambda path: identity.create_data_directory(path, CLUSTER, HOST),
    "discard": identity.discard_unused,
    "record": lambda path: identity_record.write_record(path, identity_record.IdentityRecord()),
    "limits": lambda path: write_limits(path, Limits(children_max=1)),
}


@pytest.mark.parametrize("name", WRITES)
def test_a_failed_sync_of_a_small_file_is_reported(tmp_path, monkeypatch, name):
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StorageError, match=r"cannot be written \(Input/output error\)"):
        WRITES[name](tmp_path)


def test_a_newer_or_unreadable_identity_record_does_not_count_as_missing(tmp_path):
    assert identity_record.read_record(tmp_path) is None
    path, content = tmp_path / identity_record.RECORD_NAME, {"format": 99}
    path.write_text(json.dumps(content | {"checksum": identity_record._checksum(content)}))
    with pytest.raises(StorageError, match="has format 99: use the newer version"):
        identity_record.read_record(tmp_path)
    path.unlink()
    path.mkdir()
    with pytest.raises(StorageError, match="cannot be read"):
        identity_record.read_record(tmp_path)


def test_the_interrupted_start_of_another_host_is_refused(used, disk_world):
    own = identity.read_identity_file(used / PATHS.identity)
    other = attrs.evolve(own, host=HOST + 1, incarnation=own.incarnation + 1)
    (used / PATHS.starting).write_bytes(encode_identity(other))
    with pytest.raises(StorageError, match="belongs to another host"):
        disk_world.open(used)


def test_the_lmdb_environment_of_another_program_is_refused(used, disk_world):
    shutil.rmtree(used / "state")
    lmdb.open(str(used / "state"), lib_version=0).close()
    with pytest.raises(StorageError, match="is not the state environment of a host"):
        disk_world.open(used)


@pytest.mark.parametrize(
    ("shard", "reason"), [(1, "the log ends at 50 and 51 was committed"), (9, "knows shard 9 and the state does not")]
)
def test_a_hard_state_that_contradicts_the_other_data_is_refused(disk_world, shard, reason):
    store = used_store(disk_world)
    write_block(store, (ItemKind.HARD_STATE, hard_state_item(shard, HardState(2, 1, 51))))
    with pytest.raises(StorageError, match=reason):
        disk_world.reopen(store).recover()


def test_an_intact_entry_in_the_wrong_position_is_refused(tmp_path):
    with pytest.raises(StorageError, match="at 6 says that its index is 5"):
        verify_entry(tmp_path, 1, 6, entry(1, 5).encoded)


def test_a_failed_background_write_refuses_all_later_writes(disk_world):
    store = used_store(disk_world)
    assert "is full" in str(store._log.fail_commit(OSError(errno.ENOSPC, "No space left on device")))
    assert store._log.prepare() is None
    with pytest.raises(StorageError, match="is full"):
        append(store, LogWrite(1, 0, None, entries(1, 51, 51, term=2)))


def test_short_writes_to_the_log_are_completed(disk_world, monkeypatch):
    store, added, pwrite = used_store(disk_world), entry(1, 51, 2), os.pwrite
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwritev", lambda fd, parts, at: pwrite(fd, b"".join(parts)[:7], at))
        patch.setattr(os, "pwrite", lambda fd, data, at: pwrite(fd, data[:20], at))
        append(store, LogWrite(1, 0, None, (added,)))
    assert read(started(disk_world.reopen(store)), 1, 51, 52) == [added.encoded]


@pytest.mark.parametrize(
    ("function", "call", "error", "reason"),
    [
        ("pread", lambda store: read(store, 1, 1, 2), StorageError, "cannot be read"),
        ("stat", lambda store: store.check_directory(), StorageError, "cannot be read"),
        ("statvfs", lambda store: store.space_for_snapshots(), SnapshotFailed, "does not say how much is free"),
    ],
)
def test_an_io_error_in_an_open_store_is_reported(disk_world, monkeypatch, function, call, error, reason):
    store = used_store(disk_world)
    with monkeypatch.context() as patch:
        patch.setattr(os, function, fail)
        with pytest.raises(error, match=f"{reason}.*Input/output error"):
            call(store)


def test_an_lmdb_error_in_a_read_is_reported(used, disk_world):
    store = disk_world.open(used)
    store.state.lmdb.close()
    for call in (
        store.recover,
        lambda: scanned(store, 1),
        lambda: store.due(1, 10, 1),
        lambda: store.get_many(1, [b"000"], 1),
    ):
        with pytest.raises(StorageError, match="cannot be read"):
            call()


def test_a_failed_shrink_keeps_the_state(used, disk_world, monkeypatch):
    forget_limits(used)  # So that shrink does not apply the log, whose entries are not batches.
    with monkeypatch.context() as patch:
        patch.setattr(os, "fchmod", fail)
        with pytest.raises(StorageError, match="cannot be rewritten"):
            shrink_state(used)
    assert len(scanned(started(disk_world.open(used)), 1)) == 200


@pytest.mark.parametrize(
    ("code", "output", "reason"),
    [(-signal.SIGSEGV, "", "reading it kills a process"), (1, "first\nlast", r"\(last\)"), (3, "", "exit code 3")],
)
def test_a_failed_dry_run_reports_damage(tmp_path, monkeypatch, code, output, reason):
    monkeypatch.setattr(subprocess, "run", lambda command, **_: subprocess.CompletedProcess(command, code, "", output))
    with pytest.raises(StorageError, match=f"is damaged.*{reason}"):
        dry_run(tmp_path)


def raising(error):
    return Mock(side_effect=error)


@pytest.mark.parametrize(
    ("function", "error", "reason"),
    [
        ("lmdb.open", lmdb.MemoryError("no memory"), "reserves [0-9,]+ MiB of addresses.*lower state_bytes_max"),
        ("shardraft.storage.directory.PinnedDirectory", OSError(errno.EMFILE, "no files"), "cannot be used.*no files"),
        ("shardraft.storage.store.inspect_data_file", OSError(errno.EIO, "bad sector"), "cannot be used.*bad sector"),
    ],
)
def test_a_failed_start_releases_the_directory(used, disk_world, monkeypatch, function, error, reason):
    with monkeypatch.context() as patch:
        patch.setattr(function, raising(error))
        with pytest.raises(StorageError, match=reason):
            disk_world.open(used)
    assert len(scanned(started(disk_world.open(used)), 1)) == 200


def test_a_failed_state_write_keeps_its_cause_if_the_free_space_is_unknown(disk_world, monkeypatch):
    store = used_store(disk_world)
    with monkeypatch.context() as patch:
        patch.setattr(os, "statvfs", fail)
        with pytest.raises(StorageError, match=r"failed \(bad sector\)"), store.state.writing():
            raise lmdb.Error("bad sector")
    with pytest.raises(StorageError, match="bad sector"):
        store.state.hold_level(1)


def test_an_lmdb_error_during_recovery_is_reported(used, disk_world, monkeypatch):
    store = disk_world.open(used)
    monkeypatch.setattr(store.state, "machine_states", raising(lmdb.CorruptedError("bad page")))
    with pytest.raises(StorageError, match=r"cannot be read \(bad page\)"):
        store.recover()


def test_an_unreadable_state_file_fails_the_page_check(tmp_path):
    with pytest.raises(StorageError, match=r"data.mdb cannot be read \(No such file"):
        check_pages(tmp_path)


def test_the_verifier_reports_its_result_in_the_exit_code(used, tmp_path, capsys):
    assert verify.main([str(used)]) == 0
    assert verify.main([str(tmp_path / "missing")]) == 1
    assert "No such file" in capsys.readouterr().err
    assert verify.main([]) == 2
    assert "usage:" in capsys.readouterr().err


def test_only_an_io_error_makes_recovery_zero_an_unallocated_block(tmp_path, monkeypatch):
    path, block_bytes = tmp_path / "file", os.statvfs(tmp_path).f_frsize
    path.write_bytes(intact := b"x" * (block_bytes + 10))
    monkeypatch.setattr(inspection, "_unallocated_ranges", lambda _: [(0, len(intact))])
    monkeypatch.setattr(os, "pread", raising(OSError(errno.ENOMEM, "no memory")))
    with pytest.raises(StorageError, match="no memory"):
        inspection.drop_cached(tmp_path)
    assert path.read_bytes() == intact
    monkeypatch.setattr(os, "pread", lambda _, __, at: fail() if at else b"x")
    inspection.drop_cached(tmp_path)
    assert path.read_bytes() == intact[:block_bytes] + bytes(10)
