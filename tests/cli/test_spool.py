"""The spool of an export merges rows and changes in order, in bounded memory, and in files that have no name."""

import os
import tracemalloc
from contextlib import closing
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardraft.bulk import spool as spools
from shardraft.bulk.spool import BUFFER_BYTES_MAX, RUNS_PER_MERGE, Spool
from shardraft.errors import StorageError
from shardraft.requests.write_sets import DELETED, INHERITING, RENEWED, WRITTEN, KeyEffect, row_after

KEYS = st.lists(st.sampled_from([b"\0", b"a", b"\xff"]), min_size=1, max_size=2).map(b"".join)
CHANGES = st.tuples(KEYS, st.sampled_from([WRITTEN, INHERITING, RENEWED, DELETED]), st.integers(0, 3))


def backwards(key):
    return key[::-1]


def files_in(directory):
    """Return the status of each file that this process has open in ``directory``."""
    links = filter(os.path.exists, list(os.scandir("/proc/self/fd")))
    return [os.stat(each) for each in links if os.readlink(each).startswith(f"{directory}/")]


@given(st.sets(KEYS), st.lists(CHANGES), st.integers(1, 4), st.sampled_from([1, 1000, BUFFER_BYTES_MAX]))
def test_the_result_is_that_of_applying_each_change_in_turn(keys, operations, page_rows, buffer_bytes):
    rows = [(key, b"read", 1, 9) for key in sorted(keys, key=backwards)]
    expected, changes = {row[0]: row for row in rows}, []
    for revision, (key, kind, ttl_ms) in enumerate(operations, 2):
        if kind != RENEWED or expected.get(key):
            changes.append(KeyEffect(key, kind, b"%d" % revision, revision, ttl_ms))
            expected[key] = row_after(expected.get(key), changes[-1])
    with patch.multiple(spools, BUFFER_BYTES_MAX=buffer_bytes, RUNS_PER_MERGE=2), closing(Spool(backwards)) as spool:
        for start in range(0, max(len(rows), len(changes)), page_rows):
            spool.add(rows[start : start + page_rows], changes[start : start + page_rows])
        assert list(spool.rows()) == [expected[key] for key in sorted(expected, key=backwards) if expected[key]]


def test_neither_rows_nor_changes_stay_in_memory(tmp_path, monkeypatch):
    value_bytes, count = 20_000, 1000
    monkeypatch.setattr(spools, "BUFFER_BYTES_MAX", 2 * value_bytes)
    tracemalloc.start()
    try:
        with closing(Spool(bytes, tmp_path)) as spool:
            for number in range(count):
                created = KeyEffect(b"%03d+" % (7 * number % count), WRITTEN, bytes(value_bytes), 2, 0)
                spool.add([(b"%03d" % number, bytes(value_bytes), 1, 0)], [created])
            assert sum(len(row[1]) for row in spool.rows()) == 2 * count * value_bytes
        assert tracemalloc.get_traced_memory()[1] < count * value_bytes / 4
    finally:
        tracemalloc.stop()


@pytest.mark.linux
def test_runs_are_merged_so_that_few_files_are_open(tmp_path, monkeypatch):
    monkeypatch.setattr(spools, "BUFFER_BYTES_MAX", 1)
    with closing(Spool(bytes, tmp_path)) as spool:
        spool.add([], [KeyEffect(b"key", WRITTEN, b"", number, 0) for number in range(RUNS_PER_MERGE**2 - 1)])
        assert len(files_in(tmp_path)) == 2 * (RUNS_PER_MERGE - 1)
        spool.add([], [KeyEffect(b"key", WRITTEN, b"last", 999, 0)])
        assert (len(files_in(tmp_path)), list(spool.rows())) == (1, [(b"key", b"last", 999, 0)])
    assert files_in(tmp_path) == []


@pytest.mark.linux
@pytest.mark.parametrize("name", ["plain", "a b?c#d%41'", os.fsdecode(b"\xff")])
def test_the_files_are_private_and_have_no_name(tmp_path, name):
    (directory := tmp_path / name).mkdir()
    value = bytes(BUFFER_BYTES_MAX)
    with closing(Spool(bytes, directory)) as spool:
        spool.add([(b"key", value, 1, 0)], [KeyEffect(b"other", WRITTEN, value, 2, 0)])
        found = [(file.st_mode & 0o777, file.st_nlink, file.st_size > len(value)) for file in files_in(directory)]
        assert found == [(0o600, 0, True)] * 2
    assert list(tmp_path.rglob("*")) == [directory]


def test_only_a_large_spool_needs_its_directory(tmp_path):
    with closing(Spool(bytes, tmp_path / "absent")) as spool:
        spool.add([(b"a", b"", 1, 0)], [KeyEffect(b"a", DELETED, b"", 2, 0)])
        with pytest.raises(StorageError, match=f"cannot write a temporary file .* in {tmp_path}/absent"):
            spool.add([(b"b", bytes(BUFFER_BYTES_MAX), 1, 0)], [])


def test_the_default_folder_is_var_tmp_unless_tmpdir_names_another(monkeypatch, tmp_path):
    monkeypatch.delenv("TMPDIR", raising=False)
    assert spools.default_folder() == ("/var/tmp" if os.access("/var/tmp", os.W_OK) else None)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert spools.default_folder() is None
