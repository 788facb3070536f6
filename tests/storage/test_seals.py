"""The seals and the filter of the runs: lookups read few leaves, and no reader takes a merge for corruption."""

from __future__ import annotations

import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.kv.records import decode_record
from shardraft.storage.state import writing
from shardraft.storage.state.reading import KEYS
from shardraft.storage.state.runs import RUNS_MAX, leaves_of
from shardraft.storage.state.seals import (
    CELLS_PER_ROW_MIN,
    LARGE_LEAF_BYTES_MIN,
    RunCursor,
    SealedRun,
    VisibleRuns,
    next_leaves,
)
from tests.contracts.store_world import SHARD_MAP, flush, scanned, state_at

PREFIX = b"\0\0\0\1"
NAMES = [b"%03d" % number for number in range(20)]


class Leaves:
    """An LMDB cursor of a run in memory, which records the keys of the leaves that are read."""

    def __init__(self, records):
        self.leaves = dict(leaf for some in leaves_of(PREFIX, records, 1 << 20) for leaf in some)
        self.read = []

    def set_range(self, key):
        self.read.append(key[len(PREFIX) :])
        return True

    def value(self):
        return self.leaves[PREFIX + self.read[-1]]

    def sealed(self, number):
        run = SealedRun(number, None)
        return run, run.add(self.leaves.items())


def with_run(visible, number, keys):
    return visible.with_newest(*Leaves(dict.fromkeys(keys, b"record")).sealed(number))


def runs_named(visible, key):
    return [run.number for run, _ in visible.leaves_for(PREFIX + key)]


def test_the_filter_names_each_run_with_a_key_and_few_others():
    visible, rows = VisibleRuns(), {}
    for number in range(RUNS_MAX):  # The runs grow, and so does the filter.
        rows[number] = [b"%d/%d" % (row, number) for row in range((8192 >> (15 - number) // 4) // CELLS_PER_ROW_MIN)]
        visible = with_run(visible, number, rows[number])
    assert all(number in runs_named(visible, key) for number, keys in rows.items() for key in keys)
    assert sum(len(runs_named(visible, b"%d" % row)) for row in range(1000)) < 0.025 * 1000 * RUNS_MAX
    assert sum(map(len, visible._planes)) <= 2 * 8192


def test_a_refilled_run_loses_its_old_keys_except_for_earlier_readers():
    earlier = with_run(with_run(VisibleRuns(), 0, [b"a", b"z"]), 1, [b"b", b"z"])
    later = with_run(earlier.without(0), 0, [b"c", b"z"])
    assert [runs_named(earlier, key) for key in (b"a", b"b", b"c", b"z")] == [[0], [1], [], [1, 0]]
    assert [runs_named(later, key) for key in (b"a", b"b", b"c", b"z")] == [[], [1], [0], [0, 1]]
    assert not any(later.without(0).without(1)._planes)


def test_a_merge_reads_no_large_record_that_is_shadowed_or_beyond_its_batch():
    large = bytes(LARGE_LEAF_BYTES_MIN)
    runs = [Leaves({b"a": large, b"c": large}), Leaves({b"a": large, b"b": large, b"d": large}), Leaves({b"z": b"z"})]
    cursors = [RunCursor(run.sealed(0)[0], run) for run in runs]
    assert next_leaves(cursors, b"", 12, 2 * len(large))[1] == PREFIX + b"b"
    assert [run.read for run in runs] == [[b"a"], [b"b"], [b"z"]]


@pytest.fixture
def store(disk_world, monkeypatch):
    """A store with two runs of ``NAMES``."""
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 2)
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    for index in (1, 2):
        write_all(store, index)
    return store


def write_all(store, index):
    flush(store, state_at(1, index), dict.fromkeys(NAMES, Stored(index, b"value")), number=index)


def test_reads_are_right_as_soon_as_the_drop_of_a_run_is_committed(store, monkeypatch):
    found = []
    refresh = store.state._refresh_runs
    monkeypatch.setattr(store.state, "_refresh_runs", lambda: found.append(scanned(store, 1)) or refresh())
    store.state.purge()
    assert found == [[(name, Stored(2, b"value")) for name in NAMES]] * 2


def test_a_snapshot_reads_its_own_runs_after_they_were_merged_and_refilled(store):
    with store.state.reading(KEYS) as transaction:
        while store.merge_when_idle():
            pass
        write_all(store, 3)
        records = store.state.records(transaction, store.state.namespaces[1])
        assert [decode_record(*row) for row in records] == [Stored(2, b"value")] * len(NAMES)


def test_an_intact_leaf_of_an_older_run_is_detected(store):
    state = store.state
    newer, older = state._runs_to_read.runs
    with state.writing() as transaction:
        transaction.put(newer.keys[0], transaction.get(older.keys[0], db=older.database), db=newer.database)
    for read in lambda: store.get(1, NAMES[0]), lambda: scanned(store, 1), lambda: store.spool_snapshot(1, 1):
        with pytest.raises(StorageError, match="a run of flushed keys is damaged"):
            read()
