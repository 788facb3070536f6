"""An empty, foreign, outdated, truncated or corrupt data directory is refused with a one-line error and advice."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from shardraft.errors import StorageError
from shardraft.storage.identity import create_data_directory, has_identity
from shardraft.storage.inspection import dry_run, inspect_data_file
from shardraft.storage.store import open_store
from tests.contracts.store_world import CLUSTER, HOST
from tests.storage.conftest import DiskWorld, flip_everywhere

NEW_ID = "under a new host id"


def refusal(directory: Path, cluster_id: bytes = CLUSTER, host: int = HOST) -> str:
    """Return the error message with which ``open_store`` refuses a directory. It must be one line and name the path."""
    with pytest.raises(StorageError) as caught:
        open_store(directory, cluster_id=cluster_id, host=host)
    text = str(caught.value)
    assert str(directory) in text
    assert "\n" not in text
    return text


# Identity checks.


def test_a_missing_directory_is_refused_and_not_created(tmp_path: Path) -> None:
    text = refusal(tmp_path / "gone")
    assert "does not exist: check that the disk is mounted" in text
    assert "a new host under a new id" in text
    assert not (tmp_path / "gone").exists()


def test_an_empty_directory_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    text = refusal(tmp_path)
    assert "is blank" in text
    assert "never start this host id again on an empty directory" in text
    assert list(tmp_path.iterdir()) == [], "a directory of nobody is left as it is"


def test_data_without_an_identity_file_is_refused(used: Path) -> None:
    (used / "identity").unlink()
    assert "has data and no identity file" in refusal(used)
    assert not has_identity(used)


def test_the_directory_of_another_cluster_is_refused(used: Path) -> None:
    text = refusal(used, cluster_id=b"another cluster!")
    assert f"belongs to cluster {CLUSTER.hex()}" in text
    assert "give the data directory of this cluster" in text


def test_the_directory_of_another_host_is_refused(used: Path) -> None:
    assert "belongs to host 1, not to host 2: give each host its own data directory" in refusal(used, host=2)


def test_the_stored_identity_is_accepted_if_none_is_expected(used: Path) -> None:
    store = open_store(used, cluster_id=None, host=None)
    assert (store.identity.cluster_id, store.identity.host) == (CLUSTER, HOST)
    store.close()


@pytest.mark.parametrize("part", ["log", "state"])
def test_a_log_or_state_of_another_host_is_refused(used: Path, tmp_path: Path, part: str) -> None:
    create_data_directory(tmp_path / "other", CLUSTER, 2)
    shutil.rmtree(used / part)
    shutil.copytree(tmp_path / "other" / part, used / part)
    text = refusal(used)
    assert f"{part} belongs to host 2" in text
    assert "put back the directory that belongs here" in text


@pytest.mark.parametrize("part", ["log", "state"])
def test_a_log_or_state_from_an_earlier_incarnation_is_refused(
    used: Path, tmp_path: Path, disk_world: DiskWorld, part: str
) -> None:
    """A host with an outdated log could forget a vote and vote twice in one term."""
    shutil.copytree(used / part, tmp_path / "older")
    disk_world.close(disk_world.open(used))
    shutil.rmtree(used / part)
    shutil.copytree(tmp_path / "older", used / part)
    text = refusal(used)
    assert f"{part} was last used by start 1 of this host" in text
    assert "by start 2: one of them is an older copy" in text
    assert NEW_ID in text


def test_an_identity_file_from_an_earlier_incarnation_is_refused(
    used: Path, tmp_path: Path, disk_world: DiskWorld
) -> None:
    shutil.copy(used / "identity", tmp_path / "older")
    disk_world.close(disk_world.open(used))
    shutil.copy(tmp_path / "older", used / "identity")
    assert "one of them is an older copy" in refusal(used)


def test_swapped_log_and_state_directories_are_refused(used: Path) -> None:
    (used / "log").rename(used / "other")
    (used / "state").rename(used / "log")
    (used / "other").rename(used / "state")
    assert "this is the 'state' environment where 'log' belongs: put each back in its own place" in refusal(used)


# Truncated and corrupt files.


def test_an_empty_identity_file_is_refused(used: Path) -> None:
    (used / "identity").write_bytes(b"")
    text = refusal(used)
    assert "identity is empty (0 bytes)" in text
    assert NEW_ID in text


@pytest.mark.parametrize("size", [1, 7, 8, 40])
def test_a_truncated_identity_file_is_refused(used: Path, size: int) -> None:
    os.truncate(used / "identity", size)
    assert "identity is damaged" in refusal(used)


def test_an_identity_file_with_a_flipped_bit_is_refused(used: Path) -> None:
    flip_everywhere(used / "identity", CLUSTER)
    assert "identity is damaged" in refusal(used)


Damage = Callable[[Path], None]


def overwrite(at: int, content: bytes) -> Damage:
    def damage(path: Path) -> None:
        with path.open("r+b") as file:
            file.seek(at)
            file.write(content)

    return damage


def truncate(part_kept: float) -> Damage:
    return lambda path: os.truncate(path, int(path.stat().st_size * part_kept))


DAMAGES: dict[str, tuple[Damage, str]] = {
    "missing": (Path.unlink, "is missing"),
    "zero length": (lambda path: os.truncate(path, 0), "is empty (0 bytes), its contents were lost"),
    "a few bytes": (lambda path: os.truncate(path, 100), "was truncated to 100 bytes"),
    "one page": (lambda path: os.truncate(path, 4096), "was truncated to 4096 bytes"),
    "two pages": (lambda path: os.truncate(path, 8192), "was truncated, pages that it needs are beyond its end"),
    "half": (truncate(0.5), "was truncated, pages that it needs are beyond its end"),
    "first meta page garbage": (overwrite(0, b"\xa5" * 4096), "begins with garbage"),
    "first meta page zero": (overwrite(0, bytes(4096)), "begins with garbage"),
    "second meta page garbage": (overwrite(4096, b"\xa5" * 4096), "a meta page was overwritten"),
    "64 KiB garbage": (overwrite(0, b"\x5a" * 65536), "begins with garbage"),
    "another LMDB engine": (overwrite(20, b"\x03"), "LMDB data version 3, this program understands 1"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(DAMAGES))
def test_a_damaged_state_file_is_refused(used: Path, name: str) -> None:
    damage, words = DAMAGES[name]
    damage(used / "state" / "data.mdb")
    text = refusal(used)
    assert "state/data.mdb" in text
    assert words in text
    assert NEW_ID in text or "start the program that wrote it" in text


LOG_DAMAGES: dict[str, tuple[Damage, str]] = {
    "missing": (Path.unlink, "holds no segment of a log, its contents were lost"),
    "zero length": (lambda path: os.truncate(path, 0), "is empty (0 bytes), its contents were lost"),
    "a few bytes": (lambda path: os.truncate(path, 50), "its first block is damaged or missing"),
    "one page": (lambda path: os.truncate(path, 4096), "was truncated to 4096 bytes of 1048576"),
    "half": (truncate(0.5), "was truncated to 524288 bytes of 1048576"),
    "first block garbage": (overwrite(0, b"\xa5" * 4096), "its first block is damaged or missing"),
    "first block zero": (overwrite(0, bytes(512)), "its first block is damaged or missing"),
    "all zero": (overwrite(0, bytes(1 << 20)), "its first block is damaged or missing"),
    "a flipped bit": (lambda path: flip_everywhere(path, b"entry-needle"), "which a crash cannot cause"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(LOG_DAMAGES))
def test_a_damaged_log_segment_is_refused(used: Path, name: str) -> None:
    damage, words = LOG_DAMAGES[name]
    damage(used / "log" / "segment-00000001")
    text = refusal(used)
    assert str(used / "log") in text
    assert words in text
    assert NEW_ID in text


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 10), overwrite(30, b"\xff\xff")])
def test_a_log_with_a_damaged_identity_is_refused(used: Path, damage: Damage) -> None:
    damage(used / "log" / "identity")
    assert f"{used}/log/identity, " in refusal(used)


def test_a_refused_directory_is_not_locked_and_not_changed(used: Path) -> None:
    segment = used / "log" / "segment-00000001"
    intact = segment.read_bytes()
    os.truncate(segment, 0)
    identity = (used / "identity").read_bytes()
    refusal(used)
    assert (used / "identity").read_bytes() == identity
    segment.write_bytes(intact)
    open_store(used, cluster_id=CLUSTER, host=HOST).close()


# Inspection of the state file before it is opened.


def test_a_short_state_file_is_accepted_if_its_missing_pages_are_free(disk_world: DiskWorld) -> None:
    """LMDB does not write pages that one transaction allocated at the end of the file and freed again."""
    store = disk_world.make_store()
    state = store.directory / "state"
    with store._state.writing() as transaction:
        for number in range(2000):
            transaction.put(b"%08d" % number, b"x" * 300, db=store._state.database(b"run0"))
        for number in reversed(range(20, 2000)):
            transaction.delete(b"%08d" % number, db=store._state.database(b"run0"))
    directory = disk_world.close(store)
    assert not inspect_data_file(state)
    disk_world.open(directory)


def test_a_state_file_of_full_length_needs_no_dry_run(used: Path) -> None:
    assert inspect_data_file(used / "state")


def test_the_dry_run_creates_no_files(used: Path) -> None:
    before = sorted(path.name for path in (used / "state").iterdir())
    dry_run(used / "state")
    assert sorted(path.name for path in (used / "state").iterdir()) == before


@pytest.mark.parametrize(("arguments", "code"), [([], 2), (["a", "b"], 2), (["/nonexistent"], 1)])
def test_the_verify_command_reports_bad_arguments_in_one_line(arguments: list[str], code: int) -> None:
    ran = subprocess.run(
        [sys.executable, "-m", "shardraft.storage.verify", *arguments], capture_output=True, text=True, check=False
    )
    assert ran.returncode == code
    assert len(ran.stderr.splitlines()) == 1
