"""The spool of an export merges rows and changes in order, in bounded memory, and in a file that has no name."""

import os
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardraft.bulk.scratch import CACHE_BYTES_MAX, scratch_database
from shardraft.bulk.spool import Spool
from shardraft.errors import StorageError
from shardraft.requests.write_sets import DELETED, INHERITING, RENEWED, WRITTEN, Change, row_after

KEYS = st.lists(st.sampled_from([b"\0", b"a", b"\xff"]), min_size=1, max_size=2).map(b"".join)
CHANGES = st.tuples(KEYS, st.sampled_from([WRITTEN, INHERITING, RENEWED, DELETED]), st.integers(0, 3))


def backwards(key):
    return key[::-1]


@given(st.sets(KEYS), st.lists(CHANGES), st.integers(1, 4))
def test_the_result_is_that_of_applying_each_change_in_turn(keys, operations, page_rows):
    rows = [(key, b"read", 1, 9) for key in sorted(keys, key=backwards)]
    expected, changes = {row[0]: row for row in rows}, []
    for revision, (key, kind, ttl_ms) in enumerate(operations, 2):
        if kind != RENEWED or expected.get(key):
            changes.append(Change(key, kind, b"%d" % revision, revision, ttl_ms))
            expected[key] = row_after(expected.get(key), changes[-1])
    with scratch_database() as database:
        spool = Spool(database, backwards)
        for start in range(0, max(len(rows), len(changes)), page_rows):
            spool.add(rows[start : start + page_rows], changes[start : start + page_rows])
        assert list(spool.rows()) == [expected[key] for key in sorted(expected, key=backwards) if expected[key]]


def test_neither_rows_nor_changes_stay_in_memory(tmp_path):
    value, count = bytes(100_000), CACHE_BYTES_MAX // 100_000
    tracemalloc.start()
    try:
        with scratch_database(tmp_path) as database:
            spool = Spool(database, bytes)
            for number in range(count):
                spool.add([(b"%03d" % number, value, 1, 0)], [Change(b"%03d+" % number, WRITTEN, value, 2, 0)])
            assert sum(row[1] == value for row in spool.rows()) == 2 * count
        assert tracemalloc.get_traced_memory()[1] < 20 * len(value)
    finally:
        tracemalloc.stop()


@pytest.mark.linux
@pytest.mark.parametrize("name", ["plain", "a b?c#d%41'", os.fsdecode(b"\xff")])
def test_the_file_is_private_and_has_no_name(tmp_path, name):
    (directory := tmp_path / name).mkdir()
    with scratch_database(directory) as database:
        Spool(database, bytes).add([(b"key", bytes(2 * CACHE_BYTES_MAX), 1, 0)], [])
        links = filter(os.path.exists, list(os.scandir("/proc/self/fd")))
        (file,) = [os.stat(each) for each in links if os.readlink(each).startswith(f"{directory}/")]
        assert (file.st_mode & 0o777, file.st_nlink, file.st_size > CACHE_BYTES_MAX) == (0o600, 0, True)
    assert list(tmp_path.rglob("*")) == [directory]


def test_a_full_disk_is_named(tmp_path):
    with pytest.raises(StorageError, match=f"free space in {tmp_path}"), scratch_database(tmp_path) as database:
        database.executescript("PRAGMA max_page_count = 1; CREATE TABLE full (page)")
