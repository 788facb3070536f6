"""The files of an archive: their checksums, and resuming, merging and retention."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from shardraft.archive.segments import DAY_US, HOUR_US, Base, Page, Position, Segment
from shardraft.archiving import files
from shardraft.archiving.directory import LOCK_NAME, MERGED_BYTES_MAX, ArchiveDirectory
from shardraft.errors import StorageError
from shardraft.kv.session_limits import SessionLimits
from shardraft.storage.backup_file import read_backup

BACKUP = Path(__file__).parents[1] / "formats" / "backup-2.bin"
FOREVER_US = 1000 * HOUR_US


@pytest.fixture
def warnings():
    return []


def only_warnings(warnings):
    return lambda line: line.startswith("warning") and warnings.append(line)


@pytest.fixture
def directory(tmp_path, warnings):
    with closing(ArchiveDirectory(tmp_path / "archive", only_warnings(warnings))) as opened:
        yield opened


def append(directory, index, date_us=1, *, gap_index=0, data=b"entry"):
    pages = () if index == gap_index else (Page(1, index, index, -5, 6, 7, data),)
    segment = Segment((Position(1, index, date_us, gap_index=gap_index),), pages)
    directory.append(segment, date_us)
    return segment


def indexes_in(directory):
    segments = [files.open_segment(path).read() for path in files.segment_paths(directory.path)]
    return [[page.first for page in segment.pages] for segment in segments]


def damage(path):
    data = path.read_bytes()
    path.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_every_damaged_or_missing_byte_of_a_segment_is_detected(directory):
    segment = append(directory, 1)
    (path,) = files.segment_paths(directory.path)
    assert files.open_segment(path).read() == segment
    data = path.read_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 0x40]) + data[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(StorageError, match=path.name):
                files.open_segment(path).read()


def test_it_resumes_from_the_last_intact_segment_and_deletes_only_its_own_leftovers(directory, warnings):
    intact = append(directory, 1, 50)
    append(directory, 2, 60)
    last = files.segment_paths(directory.path)[-1]
    damage(last)
    for name in (f"{last.name}.tmp", "notes.tmp"):
        (directory.path / name).touch()
    directory.close()
    with closing(ArchiveDirectory(directory.path, only_warnings(warnings))) as reopened:
        assert (reopened.positions, len(warnings)) == (intact.positions, 1)
        append(reopened, 2, date_us=10)
    assert files.segment_paths(directory.path)[-2] == last
    assert [path.name for path in directory.path.glob("*.tmp")] == ["notes.tmp"]


def test_an_archive_of_a_newer_version_is_not_continued(directory, monkeypatch):
    append(directory, 1)
    directory.close()
    monkeypatch.setattr(files, "FORMAT_VERSION", 0)
    with pytest.raises(StorageError, match="newer format"):
        ArchiveDirectory(directory.path, pytest.fail)


def test_an_implausible_format_version_counts_as_damage(directory, warnings):
    append(directory, 1)
    directory.close()
    (path,) = files.segment_paths(directory.path)
    path.write_bytes(path.read_bytes().replace(files.MAGIC + b"\x01", files.MAGIC + b"\x11"))
    ArchiveDirectory(directory.path, warnings.append).close()
    assert ["is damaged" in line for line in warnings] == [True]


def test_an_archiver_stops_when_its_files_are_deleted(directory):
    (directory.path / LOCK_NAME).unlink()
    with pytest.raises(StorageError, match="deleted or moved"):
        append(directory, 1)


def test_merging_stops_at_missing_files_gaps_and_hours(directory):
    for index in (1, 2, 4, 5):
        append(directory, index)
    for index, hour in ((8, 0), (9, 0), (10, 1), (11, 1), (12, 2), (13, 2)):
        append(directory, index, hour * HOUR_US, gap_index=8)
    for _ in range(2):
        directory.tidy(2 * HOUR_US, FOREVER_US)
        assert indexes_in(directory) == [[1, 2], [4, 5], [9], [10, 11], [12], [13]]


def test_merged_segments_have_a_limited_size(directory):
    for index in (1, 2, 3):
        append(directory, index, data=bytes(MERGED_BYTES_MAX // 3))
    directory.tidy(HOUR_US, FOREVER_US)
    assert indexes_in(directory) == [[1, 2], [3]]


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_interrupted_merge_is_finished_only_if_its_result_is_intact(directory, tmp_path, warnings, is_damaged):
    for index in (1, 2, 3):
        append(directory, index)
    shutil.copytree(directory.path, tmp_path / "copy")
    directory.tidy(HOUR_US, FOREVER_US)
    if is_damaged:
        damage(*files.segment_paths(directory.path))
    shutil.copytree(tmp_path / "copy", directory.path, dirs_exist_ok=True)
    directory.tidy(HOUR_US, FOREVER_US)
    assert (len(files.segment_paths(directory.path)), len(warnings)) == ((4, 1) if is_damaged else (1, 0))


@pytest.mark.parametrize(("spoil", "first"), [(id, 3), (damage, 2), (Path.unlink, 2)])
def test_retention_keeps_an_intact_base_before_the_oldest_time(directory, spoil, first):
    digest = read_backup(BACKUP).digest
    for hour in (1, 2, 3, 4):
        date_us = hour * HOUR_US
        directory.adopt(BACKUP, Base(b"", b"", date_us, date_us + 10, SessionLimits(1, 1, 1), {1: hour - 1}, digest))
        append(directory, hour, date_us + 5)  # Copying continues while a base is taken.
    bases = files.base_paths(directory.path)
    spoil(files.backup_path(bases[2]))
    directory.tidy(5 * HOUR_US + 9, HOUR_US)
    assert files.base_paths(directory.path) == bases[first - 1 :]
    assert files.backup_paths(directory.path)[0] == files.backup_path(bases[first - 1])
    assert indexes_in(directory) == [[index] for index in range(first, 5)]


def test_a_clock_that_jumps_forward_does_not_delete_the_history(directory):
    digest = read_backup(BACKUP).digest
    for day in (1, 2, 3, 4, 365):
        directory.adopt(BACKUP, Base(b"", b"", day * DAY_US, day * DAY_US, SessionLimits(1, 1, 1), {1: 0}, digest))
    bases = files.base_paths(directory.path)
    directory.tidy(365 * DAY_US, 3 * DAY_US)
    assert files.base_paths(directory.path) == bases[1:]
