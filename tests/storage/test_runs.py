"""Runs: reads return the same results as one large table would, however the rows are spread over runs and merges."""

from __future__ import annotations

from itertools import islice
from random import Random
from typing import Any

import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import Stored
from shardraft.kv.records import decode_record
from shardraft.storage.layout import are_legacy_runs, decode_runs, encode_runs, shard_key
from shardraft.storage.pacing import Pace
from shardraft.storage.state import digests, reading
from shardraft.storage.state import runs as runs_module
from shardraft.storage.state import writing as state_module
from shardraft.storage.state.merge_schedule import SPARE_RUNS
from shardraft.storage.state.runs import MERGED_RUNS, RUNS_MAX, leaves_of, newest_rows, next_rows
from shardraft.storage.store import QUOTA_MARGIN_BYTES, DiskStore
from shardraft.storage.verify import DATABASES_MAX, read_environment
from tests.contracts.store_world import SHARD_MAP, flush, image_of, scanned, state_at
from tests.storage.conftest import DiskWorld

Table = dict[bytes, Stored]


@pytest.fixture(params=[1, 120, 4_080], ids=["a row a leaf", "some rows a leaf", "a page a leaf"])
def store(disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> DiskStore:
    """A store in which each flush of more than two records writes a run, and a merge step has at most twelve
    records.
    """
    monkeypatch.setattr(runs_module, "LEAF_BYTES_MAX", request.param)
    monkeypatch.setattr(runs_module, "_LEAVES_AT_ONCE", 3)
    monkeypatch.setattr(state_module, "SMALL_FLUSH_RECORDS_MAX", 2)
    monkeypatch.setattr(state_module, "MERGE_RECORDS_MAX", 12)
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    return store


def flush_at_random(store: DiskStore, table: Table, random: Random, index: int, count: int) -> None:
    """Flush ``count`` random changes to shard 1, about a third of them deletions, and apply them to ``table`` too."""
    keys = random.sample([b"%03d" % number for number in range(60)], count)
    changes = {key: Stored(index, random.randbytes(9)) if random.random() < 0.67 else None for key in keys}
    flush(store, state_at(1, index), changes, number=index)
    for key, stored in changes.items():
        table.pop(key, None)
        if stored is not None:
            table[key] = stored


def assert_holds(store: DiskStore, table: Table) -> None:
    assert scanned(store, 1) == sorted(table.items(), key=lambda item: item[0])
    assert scanned(store, 1, b"015", b"040") == sorted(item for item in table.items() if b"015" <= item[0] < b"040")
    for number in range(60):
        assert store.get(1, b"%03d" % number) == table.get(b"%03d" % number)
    keys = [b"%03d" % number for number in (*range(0, 60, 7), 99, 3, 3)]
    assert store.get_many(1, keys, 1 << 20) == [table.get(key) for key in keys]
    assert store.get(2, b"z") == Stored(1, b"of another shard")


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.heavy
def test_reads_return_the_newest_value_across_flushes_merges_and_crashes(
    store: DiskStore, disk_world: DiskWorld, seed: int
) -> None:
    random = Random(seed)
    table: Table = {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    runs = set()
    for index in range(1, 50):
        flush_at_random(store, table, random, index, random.choice((1, 2, 9, 20)))
        runs.add(len(store._state._runs))
        assert_holds(store, table)
        if random.random() < 0.1:
            store = disk_world.crash(store)
            store.recover()
            assert_holds(store, table)
    assert max(runs) >= MERGED_RUNS - 1
    assert min(runs) < MERGED_RUNS - 1, "runs were merged"


def test_a_merge_restarts_after_a_crash_and_loses_nothing(store: DiskStore, disk_world: DiskWorld) -> None:
    random, table = Random(1), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    for index in range(1, MERGED_RUNS + 1):
        flush_at_random(store, table, random, index, 6 if index == MERGED_RUNS else 15)
    assert store._state._merging, "the last flush paid for a part only"
    store = disk_world.crash(store)
    store.recover()
    assert len(store._state._runs) == MERGED_RUNS
    assert_holds(store, table)
    for index in range(MERGED_RUNS + 1, MERGED_RUNS + 4):
        flush_at_random(store, table, random, index, 50)
    assert len(store._state._runs) < MERGED_RUNS
    assert_holds(store, table)


def test_an_idle_store_merges_all_runs_in_small_steps(store: DiskStore) -> None:
    random, table = Random(5), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    for index in range(1, MERGED_RUNS - 2):
        flush_at_random(store, table, random, index, 30)
    assert len(store._state._runs) == MERGED_RUNS - 3
    pieces = 1
    while store.merge_when_idle():
        pieces += 1
        assert_holds(store, table)
    assert pieces > 3
    assert store._state._runs == ()
    assert_holds(store, table)
    assert not store.merge_when_idle(), "nothing is left to merge"
    with store._state.reading(b"keys") as transaction:
        assert all(record for _, record in transaction.cursor(store._state._keys)), "deletions are gone for good"


@pytest.mark.parametrize("crashes", [True, False])
@pytest.mark.heavy
def test_a_flush_or_a_crash_during_an_idle_merge_loses_nothing(
    store: DiskStore, disk_world: DiskWorld, crashes: bool
) -> None:
    random, table = Random(6), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    for index in range(1, 20):
        flush_at_random(store, table, random, index, 30)
        if store.merge_when_idle() and crashes:
            store = disk_world.crash(store)
            store.recover()
        assert_holds(store, table)
    assert store.merge_when_idle()


def test_a_merge_started_by_a_flush_continues_while_idle(store: DiskStore) -> None:
    random, table = Random(1), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    for index in range(1, MERGED_RUNS + 2):
        flush_at_random(store, table, random, index, 6 if index >= MERGED_RUNS else 15)
    merging = store._state._merging
    assert merging, "the last flushes paid for a part only"
    assert len(store._state._runs) == len(merging) + 1
    while store._state._merging:
        assert store.merge_when_idle()
    assert len(store._state._runs) == 1
    assert_holds(store, table)


def test_a_run_that_a_crash_left_unfinished_is_never_read(store: DiskStore, disk_world: DiskWorld) -> None:
    random, table = Random(4), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    unfinished = {b"%03d" % number: Stored(99, b"never flushed") for number in range(0, 60, 2)}
    changes = image_of(state_at(1, 9), dict(unfinished)).changes
    store._state._fill(0, leaves_of(shard_key(1), changes, 1 << 20))
    assert_holds(store, table)
    store = disk_world.crash(store)
    assert_holds(store, table)
    flush_at_random(store, table, random, 1, 9)
    assert store._state._runs == (0,)
    assert_holds(store, table)


def test_a_large_flush_takes_many_transactions_and_becomes_visible_with_the_last(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_module, "TRANSACTION_BYTES_MAX", 100)
    monkeypatch.setattr(state_module, "_SLICE_BYTES", 100)
    monkeypatch.setattr(runs_module, "LEAF_BYTES_MAX", 120)
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    before = store._state.lmdb.info()["last_txnid"]
    seen = []
    put_machine = store._state._put_machine
    monkeypatch.setattr(
        store._state, "_put_machine", lambda *image: (seen.append(store.get(1, b"059")), put_machine(*image))
    )
    table: Table = {b"%03d" % number: Stored(1, b"v" * 20) for number in range(60)}
    flush(store, state_at(1, 1), dict(table), number=2)
    assert store._state.lmdb.info()["last_txnid"] - before > 10
    assert seen == [None], "one machine state, written when nothing of the flush could be read yet"
    assert_holds(store, table)


def test_a_merge_step_is_limited_by_bytes(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_module, "TRANSACTION_BYTES_MAX", 64 << 10)
    merged = []
    write_rows = digests.write_rows

    def counting(cursor: Any, verifier: Any, rows: list[tuple[bytes, bytes]]) -> Any:
        merged.append(sum(len(record) for _, record in rows))
        return write_rows(cursor, verifier, rows)

    monkeypatch.setattr(digests, "write_rows", counting)
    for index in range(MERGED_RUNS):
        flush(store, state_at(1, index), {b"%d %d" % (index, n): Stored(1, b"v" * 30_000) for n in range(8)})
    assert merged
    assert max(merged) <= 4 * 30_012


def test_a_flush_merges_first_if_all_run_databases_are_in_use(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    random, table = Random(2), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    with monkeypatch.context() as never_merged:
        never_merged.setattr(state_module, "MERGED_RUNS", RUNS_MAX + 1)
        for index in range(1, RUNS_MAX + 1):
            flush_at_random(store, table, random, index, 20)
        assert len(store._state._runs) == RUNS_MAX
    flush_at_random(store, table, random, RUNS_MAX + 1, 20)
    assert len(store._state._runs) == RUNS_MAX - SPARE_RUNS - 1, "the flush freed the spare runs, and not all"
    assert_holds(store, table)


@pytest.mark.sweep
def test_a_snapshot_includes_runs_and_the_main_tree_and_its_install_replaces_both(
    store: DiskStore, disk_world: DiskWorld
) -> None:
    random, table = Random(3), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    for index in range(1, MERGED_RUNS + 1):
        flush_at_random(store, table, random, index, 6 if index == MERGED_RUNS else 50)
    assert store._state._merging
    _, term, chunks = store.spool_snapshot(1, 1)
    copied, before = dict(table), MERGED_RUNS
    for index in range(before + 1, before + 3):
        flush_at_random(store, table, random, index, 50)
    for number in range(chunks):
        store.stage_chunk(1, number, store.read_chunk(1, number))
    assert store.install_snapshot(1, before, term) == state_at(1, before)
    assert_holds(store, copied)
    for index in range(before + 3, before + 12):
        flush_at_random(store, copied, random, index, 50)
        assert_holds(store, copied)
    store = disk_world.crash(store)
    assert_holds(store, copied)


def test_every_run_is_read_when_an_environment_is_verified(
    store: DiskStore, disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_module, "MERGED_RUNS", RUNS_MAX + 1)
    for index in range(1, RUNS_MAX + 1):
        flush(store, state_at(1, index), {b"%d %d" % (index, n): Stored(1, b"v") for n in range(5)}, number=index)
    assert len(store._state._runs) == RUNS_MAX
    state = store._state
    with state.reading(b"meta") as transaction:
        names = [b"meta", *reading.DATABASES, *reading.RUN_NAMES]
        records = sum(transaction.stat(state.database(name))["entries"] for name in names)
    assert len(names) <= DATABASES_MAX
    assert records > RUNS_MAX, "each run has a leaf"
    assert read_environment(str(disk_world.close(store) / "state")) == records


@pytest.mark.parametrize("rows_max", [1, 2, 7, 1000])
@pytest.mark.parametrize("bytes_max", [1, 100, 1 << 20])
@pytest.mark.sweep
def test_merged_rows_do_not_depend_on_the_batch_size(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch, rows_max: int, bytes_max: int
) -> None:
    monkeypatch.setattr(state_module, "MERGED_RUNS", RUNS_MAX + 1)
    random, table = Random(7), {}
    for index in range(1, 6):
        flush_at_random(store, table, random, index, 40)
    state = store._state
    with state.lmdb.begin(buffers=True) as reader:
        runs = state.run_cursors(reader, state._runs)
        found: list[tuple[bytes, bytes]] = []
        while rows := next_rows(runs, found[-1][0] if found else b"", rows_max, bytes_max):
            assert len(rows) <= rows_max
            assert sum(len(key) + len(record) for key, record in rows[:-1]) < bytes_max
            found += rows
    assert [key for key, _ in found] == sorted({key for key, _ in found})
    assert {key[4:]: decode_record(key[4:], record) for key, record in found if record} == table
    assert len(found) > len(table), "deletions are among them"


def test_a_learner_begins_a_merge_only_if_that_fits_in_its_quota(store: DiskStore) -> None:
    random, table = Random(8), {}
    for index in range(1, 4):
        flush_at_random(store, table, random, index, 30)
    enough = store.disk_usage().state_bytes + 2 * store._state.runs_bytes() + QUOTA_MARGIN_BYTES
    store.is_quota_strict, store._limits = True, store._limits.replace(state_bytes_max=enough - 1)
    assert not store.merge_when_idle()
    store._limits = store._limits.replace(state_bytes_max=enough)
    while store.merge_when_idle():
        pass
    assert not store._state.runs_bytes()


def test_idle_merging_does_not_reduce_the_pause_budget_of_the_next_flush(store: DiskStore) -> None:
    random, table = Random(9), {}
    now, pauses = [0.0], []

    def work(seconds: float) -> float:
        now[0] += seconds
        return now[0]

    store._state._pace = Pace(clock=lambda: work(0.001), sleep=pauses.append)
    for index in range(1, 4):
        work(10.0)
        flush_at_random(store, table, random, index, 30)
    work(60.0)
    pauses.clear()
    while store.merge_when_idle():
        work(1.0)
    assert not pauses, "who calls it waits between the pieces, and is free for other jobs"
    work(60.0)
    flush_at_random(store, table, random, 4, 30)
    assert store._state._pace._left_seconds > 10, "idle merging must not count as the flush's work"


def test_rows_of_the_first_source_hide_those_of_the_others() -> None:
    newest = [(b"a", b""), (b"b", b"2")]
    oldest = [(b"a", b"1"), (b"b", b"1"), (b"c", b"1"), (b"d", b"")]
    assert list(newest_rows([newest, oldest])) == [(b"b", b"2"), (b"c", b"1")]


def test_the_list_of_runs_round_trips_and_its_corruption_is_detected() -> None:
    assert decode_runs(None) == ()
    for runs in ((), (7, 0, 3), tuple(range(RUNS_MAX))):
        assert decode_runs(encode_runs(runs)) == runs
        assert not are_legacy_runs(encode_runs(runs))
    with pytest.raises(StorageError, match="the stored list of runs is damaged"):
        decode_runs(encode_runs(tuple(range(12)))[:-1])
    record = bytearray(encode_runs((7, 0, 3)))
    record[9] ^= 1
    with pytest.raises(StorageError, match="the stored list of runs is damaged"):
        decode_runs(bytes(record))


def test_a_small_flush_is_combined_with_the_newest_run_only_if_that_is_small(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    random, table = Random(10), {}
    flush(store, state_at(2, 0, 0), {b"z": Stored(1, b"of another shard")})
    flush_at_random(store, table, random, 1, 30)
    flush(store, state_at(2, 1), {b"z": Stored(1, b"of another shard")}, number=2)
    assert len(store._state._runs) == 1, "what the run has of other shards is taken over"
    for index in range(3, 12):
        flush_at_random(store, table, random, index, 2)
        assert len(store._state._runs) == 1
        assert_holds(store, table)
    flush(store, state_at(1, 12), {}, number=12)
    assert len(store._state._runs) == 1, "one without changes writes none"
    monkeypatch.setattr(state_module, "TRANSACTION_BYTES_MAX", 1)
    flush_at_random(store, table, random, 13, 2)
    assert len(store._state._runs) == 2, "a large one is not written again"
    assert_holds(store, table)


def test_a_reader_finds_everything_while_a_run_is_replaced(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    random, table = Random(11), {}
    flush_at_random(store, table, random, 1, 50)
    known = store._state._runs_to_read
    flush_at_random(store, {}, random, 2, 0)
    before = {key: store.get(1, key) for key in table}
    flush(store, state_at(1, 3), {b"new": Stored(3, b"")}, number=3)
    assert store._state._runs_to_read is not known
    monkeypatch.setattr(store._state, "_runs_to_read", known)
    assert {key: store.get(1, key) for key in table} == before, "who still knows the former list has them from there"


@pytest.mark.heavy
def test_merge_transactions_are_larger_while_flushes_saturate_the_thread(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    transactions = []
    for is_saturated in (False, True):
        random, table = Random(13), {}
        monkeypatch.setattr(store._state._pace, "begin_flush", lambda: None)
        monkeypatch.setattr(store._state._pace, "is_saturated", is_saturated)
        before = store._state.lmdb.info()["last_txnid"]
        for index in range(1, 30):
            flush_at_random(store, table, random, index, 50)
        transactions.append(store._state.lmdb.info()["last_txnid"] - before)
        assert scanned(store, 1) == sorted(table.items(), key=lambda item: item[0])
        while store.merge_when_idle():
            pass
        flush(store, state_at(1, 30), dict.fromkeys(table), number=30)
    assert transactions[1] < transactions[0]


def test_a_scan_reads_no_deletions_beyond_its_end_key(store: DiskStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs_module, "LEAF_BYTES_MAX", 1)
    here = {b"%03d" % number: Stored(1, b"v") for number in range(5)}
    flush(store, state_at(1, 1), {**here, **dict.fromkeys(b"%03d" % number for number in range(5, 40))})
    state = store._state
    with state.writing() as transaction:
        cursor = transaction.cursor(state._run_databases[state._runs[0]])
        cursor.last()
        cursor.put(cursor.key(), b"no leaf")
    assert scanned(store, 1, b"", b"005") == sorted(here.items())
    with pytest.raises(StorageError, match="is damaged"):
        scanned(store, 1)


def test_a_scan_yields_each_deletion_so_that_the_caller_can_stop_early(store: DiskStore) -> None:
    flush(store, state_at(1, 1), {b"%03d" % number: Stored(1, b"v") for number in range(40)})
    flush(store, state_at(1, 2), dict.fromkeys(b"%03d" % number for number in range(39)))
    rows = store.scan(1, b"", b"")
    assert [(key, bool(record)) for key, record in islice(rows, 4)] == [
        (b"000", False), (b"000", True), (b"001", False), (b"001", True)
    ]  # fmt: skip
    rows.close()
    assert [key for key, _ in scanned(store, 1)] == [b"039"]


def test_a_damaged_leaf_raises_an_error_instead_of_hiding_its_keys(store: DiskStore) -> None:
    random, table = Random(12), {}
    flush_at_random(store, table, random, 1, 30)
    state = store._state
    run = state._run_databases[state._runs[0]]
    with state.writing() as transaction:
        cursor = transaction.cursor(run)
        cursor.first()
        key, leaf = cursor.item()
        cursor.put(key, b"\xff" * 4 + leaf[4:])
    with pytest.raises(StorageError, match=r"a run of flushed keys is damaged near key .*: the disk changed it"):
        store.get(1, key[4:])
    with pytest.raises(StorageError, match="is damaged"):
        scanned(store, 1)
    with pytest.raises(StorageError, match="is damaged"):
        store.merge_when_idle()
