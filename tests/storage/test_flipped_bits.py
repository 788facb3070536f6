"""A bit that flips in the state file of a running store never gives a wrong answer: a read is right, or it fails."""

from __future__ import annotations

import os
import struct
from collections import defaultdict
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count, product
from random import Random

import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import KEEP, PUT_EXPIRING, Stored, with_ttl
from shardraft.kv.records import encode_record
from shardraft.shards.keyspace import KeyRange, Partitioning, prefix_range
from shardraft.storage.layout import INDEX_END, RENEWAL_PREFIX
from shardraft.storage.state import block_sizes, indexing, writing
from shardraft.storage.state.lookups import GAP_ROWS_MIN, write_rows
from shardraft.storage.state.namespaces import FIRST_NAMESPACE
from shardraft.storage.state.pages import HEADER, NUMBER, OVERFLOWS, ROW, TREE
from shardraft.storage.state.reading import EXPIRIES, KEYS
from shardraft.storage.state.runs import RUN_NAMES
from tests.contracts.store_walks import WalkedHost
from tests.contracts.store_world import flush, state_at
from tests.kv.replica import Op, delete, put
from tests.storage.test_digests import started_store

NAMES = [b"%s/%d" % (folder, number) for folder in (b"a", b"b") for number in range(14)]
PARTITIONINGS = pytest.mark.parametrize("partitioning", [Partitioning.HASH, Partitioning.RANGE], ids=["hash", "range"])


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    for module in (block_sizes, indexing):
        monkeypatch.setattr(module, "PAGE_BLOCK_BYTES", 120)


def filled_host(disk_world, monkeypatch, partitioning, runs):
    """Return a host with every kind of row, on several pages. Its runs overwrite and delete keys of the main tree."""
    host = WalkedHost(disk_world, partitioning, shards=3 if partitioning is Partitioning.HASH else 1)
    host.apply([put(name, name * 60) for name in NAMES[1:]])
    host.apply([Op(PUT_EXPIRING, name, with_ttl(10, bytes(1100))) for name in NAMES[2::6]])
    host.flush()
    host.apply([Op(KEEP, name, with_ttl(20)) for name in NAMES[2::6]])
    host.flush()
    while host.store.merge_when_idle():
        pass
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 2)
    for run in range(runs):
        host.apply([put(name, b"run %d" % run) for name in NAMES[run::6]] + [delete(n) for n in NAMES[3 + run :: 6]])
        host.flush()
    assert len(host.store.state.run_sizes) == runs
    return host


def parts_of(store):
    """Return the ranges of the state file with the live rows and separator keys, by their kind."""
    data, page_bytes = (store.directory / "state" / "data.mdb").read_bytes(), store.state.lmdb.stat()["psize"]
    parts = defaultdict(list)

    def visit(tree, depth, page):
        for (offset,) in struct.iter_unpack("<H", data[page + HEADER.size : page + HEADER.unpack_from(data, page)[2]]):
            size, flags, key_bytes = ROW.unpack_from(data, page + offset)
            start = page + offset + ROW.size
            key, end = data[start : start + key_bytes], start + key_bytes
            if depth > 1:
                parts[tree, "separator"] += [range(start, end)] if key else []
                visit(tree, depth - 1, size * page_bytes)
                continue
            kind = "index" if key < INDEX_END else "renewal" if key[4:].startswith(RENEWAL_PREFIX) else "row"
            record = NUMBER.unpack_from(data, end)[0] * page_bytes + HEADER.size if flags == OVERFLOWS else end
            parts[tree, kind, "namespace"].append(range(start, start + 4))
            parts[tree, kind, "key"].append(range(start + 4, end))
            parts[tree, kind, "record"].append(range(record, record + size))

    with store.state.lmdb.begin() as transaction:
        for name in (KEYS, EXPIRIES, *[RUN_NAMES[run] for run in store.state._runs]):
            _, depth, _, root = TREE.unpack(transaction.get(name))
            if depth:
                visit(name.decode().rstrip("0123456789"), depth, root * page_bytes)
    return parts


@contextmanager
def flipped(store, at, bit):
    with (store.directory / "state" / "data.mdb").open("r+b", buffering=0) as file:
        byte = os.pread(file.fileno(), 1, at)
        os.pwrite(file.fileno(), bytes([byte[0] ^ 1 << bit]), at)
        yield
        os.pwrite(file.fileno(), byte, at)


def reads_of(host):
    """Return a function for each way of reading. Each yields the parts of its answer as a client gets them."""

    def get(machine, key):
        yield host.store.get(machine.shard, key)

    def walk(within, **options):
        for page in host.pages(within, rows_max=5, **options):
            yield from zip(page.keys, page.found or page.keys, strict=True)

    def due(machine):
        yield from host.store.due(machine.shard, 1 << 60, 100)

    ranges = KeyRange(), prefix_range(b"b/")
    reads = [partial(walk, within, reverse=reverse) for within in ranges for reverse in (False, True)]
    reads.append(partial(walk, KeyRange(b"a/2", b"b/2"), with_values=False))
    for machine in host.machines:
        reads += [partial(get, machine, key) for key in map(host.routing, NAMES) if machine.key_range.holds(key)]
        reads += [partial(host.rows, within, machine, machine.key_range, rows_max=4) for within in ranges]
        reads.append(partial(due, machine))
    return reads


def answers_of(host):
    return [list(read()) for read in reads_of(host)]


def count_failed_reads(host, answers, flip):
    """Assert that every read gives its answer, or the beginning of it and then an error. Returns the errors."""
    failed = 0
    for read, answer in zip(reads_of(host), answers, strict=True):
        found = []
        try:
            for part in read():
                found.append(part)  # noqa: PERF402
        except StorageError:
            failed += 1
            assert found == answer[: len(found)], flip
        else:
            assert found == answer, flip
    return failed


@PARTITIONINGS
@pytest.mark.parametrize("runs", [0, 2])
@pytest.mark.linux
def test_no_flipped_bit_in_any_kind_of_row_gives_a_wrong_answer(disk_world, monkeypatch, partitioning, runs):
    host = filled_host(disk_world, monkeypatch, partitioning, runs)
    answers, parts, random, noticed = answers_of(host), parts_of(host.store), Random(runs), set()
    for kind, ranges in parts.items():
        for _ in range(6):
            flip = kind, random.choice(random.choice(ranges)), random.randrange(8)
            with flipped(host.store, *flip[1:]):
                if count_failed_reads(host, answers, flip):
                    noticed.add(kind[:2])
    trees = ("keys", "run") if runs else ("keys",)
    kinds = ("row", "index") if partitioning is Partitioning.HASH else ("row",)
    assert noticed >= {("expiries", "row"), ("expiries", "renewal"), *[(tree, k) for tree in trees for k in kinds]}
    assert not count_failed_reads(host, answers, None)


@pytest.mark.parametrize("history", ["consecutive numbers", "snapshot"])
@pytest.mark.linux
def test_no_row_passes_as_one_of_another_namespace(disk_world, monkeypatch, history):
    """A record's checksum omits its namespace. Version 0.11.0 numbered the namespaces consecutively."""
    if history == "consecutive numbers":
        allocated = count(FIRST_NAMESPACE)
        monkeypatch.setattr(writing.StateEnvironment, "_new_namespace", lambda *_: next(allocated))
    host = filled_host(disk_world, monkeypatch, Partitioning.HASH, 0)
    if history == "snapshot":
        host.install_snapshot(host.machines[-1])
    answers, parts = answers_of(host), parts_of(host.store)
    numbers = {0, *[host.store.state.namespaces[machine.shard].number for machine in host.machines]}
    is_one_bit_apart = any((one ^ other).bit_count() == 1 for one in numbers for other in numbers)
    assert is_one_bit_apart is (history == "consecutive numbers")
    for kind in ("keys", "row"), ("keys", "index"), ("expiries", "renewal"):
        for prefix in parts[*kind, "namespace"]:
            for at, bit in [(prefix[0], 7)] if "index" in kind else [(prefix[-1], 0), (prefix[-1], 1)]:
                with flipped(host.store, at, bit):
                    count_failed_reads(host, answers, (kind, at, bit))


@PARTITIONINGS
@pytest.mark.parametrize("runs", [0, 1])
@pytest.mark.linux
def test_writes_merges_and_sweeps_do_not_hide_a_flipped_bit(disk_world, monkeypatch, partitioning, runs):
    host = filled_host(disk_world, monkeypatch, partitioning, runs)
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 100)
    original, random = host.store, Random(runs)

    def change():
        host.apply([put(name, b"later") for name in NAMES[1::2]] + [delete(name) for name in NAMES[4::6]])

    def settle():
        host.flush()
        while host.store.merge_when_idle():
            pass

    def restart():
        if host.store is not original:
            disk_world.close(host.store)
        host.store = original
        host.crash()
        change()

    restart()
    settle()
    answers = answers_of(host)
    kinds = [("keys", "row", "key"), ("keys", "row", "namespace"), *[("run", "row", "record")] * runs]
    for number, kind in enumerate(kinds * 3):
        restart()
        ranges = parts_of(host.store)[kind]
        flip = kind, random.choice(random.choice(ranges)), random.randrange(8)
        if not number:  # The last key is then written before this row, so that it exists twice.
            flip = kind, ranges[-2][1], 6
        with flipped(host.store, *flip[1:]), suppress(StorageError):
            settle()
            count_failed_reads(host, answers, flip)


@pytest.mark.parametrize("kind", [("row", "key"), ("row", "namespace"), ("separator",)], ids="-".join)
@pytest.mark.sweep
@pytest.mark.linux
def test_a_merge_of_new_keys_around_every_row_does_not_hide_a_flipped_bit(disk_world, monkeypatch, kind):
    """New rows on both sides of a corrupt key would prove its true key absent, and misplaced ones would hide others."""
    host = filled_host(disk_world, monkeypatch, Partitioning.RANGE, 0)
    around = [key for name in NAMES for key in (name + b"!", name[:-1] + bytes([name[-1] - 1, 255]))]
    host.apply([put(key, b"new") for key in around])
    host.flush()
    original, answers, random, failed_merges = host.store, answers_of(host), Random(1), 0
    for _ in range(10):
        host.store = original
        host.crash()
        flip = kind, random.choice(random.choice(parts_of(host.store)["keys", *kind])), random.randrange(8)
        with flipped(host.store, *flip[1:]):
            try:
                all(iter(host.store.state.merge_when_idle, False))
            except StorageError:
                failed_merges += 1
            count_failed_reads(host, answers, flip)
        disk_world.close(host.store)
    assert failed_merges


@pytest.mark.linux
def test_a_flipped_separator_misplaces_none_of_many_adjacent_new_rows(disk_world):
    """Some flips move a separator into a gap, so that it misdirects every new row there except the first."""
    store, keys = started_store(disk_world), [bytes([number, number]) for number in range(16)]
    flush(store, state_at(1, 0, 0), dict.fromkeys(keys, Stored(1, bytes(1500))))
    all(iter(store.merge_when_idle, False))
    state, failed_writes = store.state, 0
    prefix, tree = state.namespaces[1].prefix, state._key_tree
    tree.verifier.extend(prefix + keys[0], prefix + b"\xff")
    for separator, bit, key in product(parts_of(store)["keys", "separator"], range(4), keys):
        new_keys = [key + b"!", *[bytes([key[0], 255, number]) for number in range(GAP_ROWS_MIN)]]
        rows = [(prefix + new_key, encode_record(new_key, Stored(1, b"new"))) for new_key in new_keys]
        with flipped(store, separator[len(prefix)], bit), state.lmdb.begin(tree.database, write=True) as transaction:
            try:
                write_rows(transaction.cursor(), tree.verifier, rows)
            except StorageError:
                failed_writes += 1
            else:
                stored = [db_key.removeprefix(prefix) for db_key, _ in transaction.cursor() if db_key >= INDEX_END]
                assert stored == sorted(keys + new_keys)
            transaction.abort()
    assert failed_writes


@pytest.mark.linux
def test_a_page_of_a_run_that_lost_a_leaf_brings_back_no_old_value(disk_world, monkeypatch):
    host = filled_host(disk_world, monkeypatch, Partitioning.HASH, 1)
    state, answers = host.store.state, answers_of(host)
    with state.lmdb.begin() as transaction:
        page = TREE.unpack(transaction.get(RUN_NAMES[state._runs[0]]))[3] * state.lmdb.stat()["psize"]
    with (host.store.directory / "state" / "data.mdb").open("r+b", buffering=0) as file:
        end_of_offsets = HEADER.unpack(os.pread(file.fileno(), HEADER.size, page))[2]
        os.pwrite(file.fileno(), struct.pack("<H", end_of_offsets - 2), page + 12)
    assert count_failed_reads(host, answers, None)
