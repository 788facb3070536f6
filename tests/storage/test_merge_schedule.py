"""No flush is left with a large part of a merge, whatever the sizes of the values and their order."""

import sys
from itertools import count, islice

import pytest

from shardraft.host.turn import StateBatch
from shardraft.kv.commands import Stored
from shardraft.storage.state import digests, writing
from shardraft.storage.state.merge_schedule import (
    RUNS_PER_FLUSH_MAX,
    SPARE_RUNS,
    RunSize,
    cost_of_index_entries,
    cost_of_rows,
)
from shardraft.storage.state.runs import MERGED_RUNS, RUNS_MAX, leaves_of
from shardraft.storage.store import SCARCE_MERGE_RATIO, DiskStore
from tests.contracts.store_world import SHARD_MAP, image_of, scanned, state_at

SMALL, LARGE, TINY = (100, 10), (5, 20_000), (3, 10)
"""Kinds of flushes: the number of rows, and the size of each value."""
SHARE = MERGED_RUNS / (1 + RUNS_MAX - SPARE_RUNS - MERGED_RUNS)
"""How many runs each flush must merge, so that the spare runs stay free."""


class Load:
    """Flushes new keys, and records the largest merge of any flush, in runs of ``SMALL`` or of ``LARGE``."""

    def __init__(self, world, monkeypatch):
        monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 2)
        monkeypatch.setattr(writing, "MERGE_RECORDS_MAX", 20)
        monkeypatch.setattr(writing, "TRANSACTION_BYTES_MAX", 20_000)
        monkeypatch.setattr(writing, "MERGED_UNDER_PRESSURE", 1)
        self.store, self.indexes, self.table = world.make_store(), count(1), {}
        self.store.save_shard_map(SHARD_MAP)
        self.store.recover()
        self.merged, self.runs_merged_max, self.runs_max = [], 0, 0
        write_rows = digests.write_rows
        monkeypatch.setattr(digests, "write_rows", lambda *given: self.merged.extend(given[-1]) or write_rows(*given))

    def begin_flush(self, kind):
        """Store a flush, and return the steps of its merging."""
        index = next(self.indexes)
        changes = {b"%03d %03d" % (index, number): Stored(index, bytes(kind[1])) for number in range(kind[0])}
        self.table |= changes
        self.merged.clear()
        steps = self.store.flush_in_steps(StateBatch(index, (image_of(state_at(1, index), changes),)))
        next(steps, 0)
        self.runs_max = max(self.runs_max, len(self.store.state.run_sizes))
        return steps

    def flush(self, kinds):
        for kind in kinds:
            list(self.begin_flush(kind))
            large_runs = sum(len(record) for _, record in self.merged) / (LARGE[0] * LARGE[1])
            self.runs_merged_max = max(self.runs_merged_max, len(self.merged) / SMALL[0], large_runs)
        assert dict(scanned(self.store, 1)) == self.table


@pytest.fixture
def load(disk_world, monkeypatch):
    return Load(disk_world, monkeypatch)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "kinds",
    [
        pytest.param([SMALL] * 8 + [LARGE] * 10, id="large after small"),
        pytest.param([LARGE] * 8 + [SMALL] * 10, id="small after large"),
        pytest.param([SMALL] * 8 + [TINY] * 10, id="tiny after small"),
        pytest.param([LARGE] * 8 + [TINY] * 8 + [SMALL] * 18, id="tiny between"),
        pytest.param([SMALL, TINY, LARGE] * 10, id="alternating"),
    ],
)
def test_each_flush_merges_about_one_run(load, kinds):
    load.flush(kinds)
    assert 0 < load.runs_merged_max <= 1.5 * SHARE
    assert load.runs_max <= RUNS_MAX - SPARE_RUNS


def test_the_flushes_of_a_split_merge_nothing_first_when_all_scheduled_runs_are_in_use(load):
    for _ in range(RUNS_MAX - SPARE_RUNS):
        load.begin_flush(SMALL)
    assert load.store.disk_usage().has_spare_runs
    for _ in range(SPARE_RUNS):
        steps = load.begin_flush(SMALL)
        assert not load.merged
        assert not load.store.disk_usage().has_spare_runs
    assert load.runs_max == RUNS_MAX
    list(steps)
    assert load.store.disk_usage().has_spare_runs
    assert dict(scanned(load.store, 1)) == load.table


@pytest.mark.parametrize(("runs", "rows"), [(RUNS_MAX, 10), (RUNS_MAX - 1, 0)])
def test_the_first_flush_after_a_restart_frees_the_spare_runs(load, disk_world, runs, rows):
    """On an idle host, a split that waits for them causes only a flush without rows."""
    for _ in range(runs):
        load.begin_flush((10, 10))
    load.store = disk_world.crash(load.store)
    load.store.recover()
    assert not load.store.disk_usage().has_spare_runs
    load.flush([(rows, 10)])
    assert load.store.disk_usage().has_spare_runs


@pytest.mark.parametrize("then", [SMALL, (2, 20_000)], ids=["many rows", "large values"])
def test_flushes_that_share_a_small_run_do_not_restart_a_merge(load, disk_world, then):
    """Otherwise the first write or split after a restart would read much of the uncached state."""
    for _ in range(RUNS_MAX - SPARE_RUNS - 2):
        load.begin_flush(SMALL)
    load.store = disk_world.crash(load.store)
    load.store.recover()
    load.flush([(0, 0), (1, 10), (2, 10), (0, 0)])
    assert not load.runs_merged_max
    assert len(load.store.state.run_sizes) == RUNS_MAX - SPARE_RUNS - 1
    load.flush([then])
    assert load.runs_merged_max


def test_other_work_may_end_a_merge_between_the_steps_of_a_flush(load):
    load.flush([SMALL] * (MERGED_RUNS - 1))
    steps = load.begin_flush(SMALL)
    while load.store.merge_when_idle():
        pass
    assert not list(steps)


@pytest.mark.heavy
def test_a_host_that_is_killed_during_each_merge_still_has_a_run_for_its_next_flush(load, disk_world):
    for _ in range(RUNS_MAX - SPARE_RUNS - 1):
        load.begin_flush(SMALL)
    for _ in range(6):
        steps = load.begin_flush(SMALL)
        assert not load.merged, "the flush had to merge first"
        list(islice(steps, 10))  # These steps write the rows of two runs, but are too few to drop one.
        load.store = disk_world.crash(load.store)
        load.store.recover()
    assert dict(scanned(load.store, 1)) == load.table


def test_a_merge_does_not_write_its_rows_again_after_a_restart(load, disk_world):
    load.flush([SMALL] * 2)
    for _ in range(7):
        load.store.state.merge_oldest(2)
    load.store = disk_world.crash(load.store)
    load.store.recover()
    while load.store.merge_when_idle():
        pass
    assert len(load.merged) == 2 * SMALL[0]
    assert dict(scanned(load.store, 1)) == load.table


@pytest.mark.heavy
@pytest.mark.parametrize("runs", [12, 14, 15])
def test_a_merge_that_restarts_with_few_free_runs_catches_up_in_steps(load, disk_world, monkeypatch, runs):
    with monkeypatch.context() as never_merged:
        never_merged.setattr(writing, "MERGED_RUNS", RUNS_MAX)
        load.flush([SMALL] * runs)
    load.store = disk_world.crash(load.store)
    load.store.recover()
    load.flush([TINY] * 16)
    assert load.runs_merged_max <= 1.4 * RUNS_PER_FLUSH_MAX
    assert max(load.store.state.run_sizes) == min(load.store.state.run_sizes), "only tiny runs remain"


@pytest.mark.heavy
@pytest.mark.parametrize(("first", "then"), [(SMALL, TINY), (LARGE, SMALL)])
def test_merges_stay_bounded_while_disk_space_is_scarce(load, monkeypatch, first, then):
    load.flush([first] * MERGED_RUNS)
    monkeypatch.setattr(DiskStore, "_is_scarce", lambda *_: True)
    load.flush([then] * 10)
    assert load.runs_merged_max <= (1.5 * SHARE if then is TINY else 1.4 * SCARCE_MERGE_RATIO)


def test_a_tiny_flush_does_only_one_step_of_a_merge_that_has_time(load):
    load.flush([SMALL] * 3)
    load.store.state.merge_oldest(3)
    load.flush([TINY] * 2)
    assert len(load.merged) == writing.MERGE_RECORDS_MAX


@pytest.mark.parametrize("rows", [SMALL[0], TINY[0]])
def test_a_flush_is_stored_and_released_before_it_reports_the_progress_of_its_merge(load, rows):
    load.flush([SMALL] * MERGED_RUNS + [TINY] * 2)
    changes = {b"099 %03d" % number: Stored(99, b"value") for number in range(rows)}
    image = image_of(state_at(1, 99), changes)
    references = sys.getrefcount(image)
    steps = load.store.flush_in_steps(StateBatch(99, (image,)))
    assert next(steps) == 100
    assert dict(scanned(load.store, 1)) == load.table | changes
    assert sys.getrefcount(image) == references
    percentages = list(steps)
    assert percentages == sorted(set(percentages), reverse=True)
    assert 1 <= percentages[-1] < 35 < percentages[0]


def test_dropping_runs_counts_as_progress_and_a_tiny_flush_ends_the_drops(load):
    load.flush([SMALL] * 4)
    state = load.store.state
    state.merge_oldest(4)
    while state.merging_runs == 4:
        state.merge_oldest(4)
    assert list(load.begin_flush(TINY)) == [67, 34]
    assert not state.merging_runs


def test_a_merge_that_is_behind_reports_progress_until_it_has_freed_a_run(load, monkeypatch):
    monkeypatch.setattr("shardraft.storage.state.merging.READ_SHARE", 2)
    for _ in range(RUNS_MAX - SPARE_RUNS - 1):
        load.begin_flush(SMALL)
    percentages = list(load.begin_flush(SMALL))
    assert len(load.store.state.run_sizes) < RUNS_MAX - SPARE_RUNS
    assert 1 < percentages[-1] < 35


def test_the_cost_of_a_run_covers_its_rows_and_a_block_of_the_key_index_for_each():
    prefix, changes = b"\0\0\0\1", {b"%03d" % number: bytes(number) for number in range(200)}
    cost = sum(RunSize(leaves).cost for leaves in leaves_of(prefix, changes, 1000))
    merged = cost_of_rows([(prefix + key, record) for key, record in changes.items()]) + cost_of_index_entries(200)
    assert merged <= cost <= 1.1 * merged
