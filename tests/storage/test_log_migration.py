"""A log in the old LMDB format is converted to segments once, and a crash during the conversion loses nothing."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

import attrs
import pytest

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.storage.directory import DataDirectory
from shardraft.storage.identity import read_identity_file
from shardraft.storage.log import migration as former_log
from shardraft.storage.log.log import SegmentedLog
from shardraft.storage.log.migration import migrate_log
from shardraft.storage.store import open_store

V1 = Path(__file__).parent.parent / "formats" / "v1"
TERMS = (1, 2, 2, 2, 3)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return shutil.copytree(V1, tmp_path / "host")


def terms(directory: Path) -> tuple[int, ...]:
    store = open_store(directory, cluster_id=None, host=None)
    try:
        return store.recover().shards[0].log.terms
    finally:
        store.close()


def test_nothing_of_the_old_log_is_left(directory: Path) -> None:
    assert terms(directory) == TERMS
    assert sorted(path.name for path in directory.iterdir()) == [
        "copies",
        "identity",
        "limits.json",
        "lock",
        "log",
        "state",
    ]
    assert sorted(path.name for path in (directory / "log").iterdir()) == ["identity", "segment-00000001"]
    assert terms(directory) == TERMS, "the second start finds nothing to take over"


def migrate(directory: Path) -> None:
    paths = DataDirectory(directory)
    identity = read_identity_file(paths.identity)
    assert identity is not None
    migrate_log(paths, identity)


def end_at(call: int, patch: pytest.MonkeyPatch) -> None:
    """Simulate a crash just before the rename, sync or deletion with the number ``call``, counted from 0."""
    calls = itertools.count()

    def counted(step: Callable[..., object]) -> Callable[..., object]:
        def run(*arguments: object, **more: object) -> object:
            if next(calls) == call:
                raise KeyboardInterrupt
            return step(*arguments, **more)

        return run

    patch.setattr(Path, "rename", counted(Path.rename))
    patch.setattr(Path, "replace", counted(Path.replace))
    patch.setattr(former_log, "sync_directory", counted(former_log.sync_directory))
    patch.setattr(former_log.shutil, "rmtree", counted(shutil.rmtree))


@pytest.mark.sweep
@pytest.mark.parametrize("call", range(6))
def test_a_crash_between_any_two_steps_loses_nothing(
    directory: Path, monkeypatch: pytest.MonkeyPatch, call: int
) -> None:
    with monkeypatch.context() as patch:
        end_at(call, patch)
        with pytest.raises(KeyboardInterrupt):
            migrate(directory)
    assert terms(directory) == TERMS
    assert not (directory / "log.new").exists()
    assert not (directory / "log.former").exists()


def test_a_partly_converted_log_is_converted_again(directory: Path) -> None:
    (directory / "log.new").mkdir()
    (directory / "log.new" / "segment-00000001").write_bytes(b"half of it")
    assert terms(directory) == TERMS


def test_a_truncated_old_log_is_refused_before_lmdb_opens_it(directory: Path) -> None:
    os.truncate(directory / "log" / "data.mdb", 8192)
    with pytest.raises(StorageError, match=r"log/data.mdb was truncated"):
        migrate(directory)
    assert not (directory / "log.former").exists()


def test_a_damaged_old_log_is_refused_and_not_deleted(directory: Path) -> None:
    path = directory / "log" / "data.mdb"
    content = path.read_bytes()
    needle = b"\x00\x01key 1"
    assert needle in content
    path.write_bytes(content.replace(needle, b"\x00\x01key ?"))
    with pytest.raises(StorageError, match=r"log cannot be taken over \(the checksum of an entry does not match\)"):
        migrate(directory)
    assert path.exists()
    assert not (directory / "log.new").exists()


def test_a_log_of_an_earlier_incarnation_is_refused_and_not_deleted(directory: Path) -> None:
    paths = DataDirectory(directory)
    identity = read_identity_file(paths.identity)
    assert identity is not None
    with pytest.raises(StorageError, match=r"log was last used by start 1 of this host, .* an older copy"):
        migrate_log(paths, attrs.evolve(identity, incarnation=7))
    assert (directory / "log" / "data.mdb").exists()


@pytest.mark.replaces_code
def test_a_large_log_is_converted_in_several_commits(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(former_log, "PART_BYTES", 300)
    commits = []
    commit = SegmentedLog.commit

    def counted(log: SegmentedLog, batches: Sequence[LogBatch]) -> None:
        commits.append(len(batches[0].writes[0].entries))
        commit(log, batches)

    monkeypatch.setattr(SegmentedLog, "commit", counted)
    assert terms(directory) == TERMS
    assert len([count for count in commits if count]) > 1
