"""Corruption never makes a stored key appear absent: the key is found, or an error is raised."""

from __future__ import annotations

import os
import random
import struct
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path

import lmdb
import pytest

from shardraft.errors import StorageError
from shardraft.kv.commands import Expiring, Stored
from shardraft.kv.records import encode_record
from shardraft.kv.renewals import Renewal
from shardraft.storage.layout import RENEWAL_PREFIX, SHARD_KEY
from shardraft.storage.shrink import shrink_state
from shardraft.storage.state.expiries import _rows_after, expiry_rows
from shardraft.storage.state.lookups import CHECKED_BYTES_MAX, RowVerifier, TreeCursor
from shardraft.storage.state.pages import check_pages
from shardraft.storage.state.renewals import StoredRenewals
from shardraft.storage.state.writing import SMALL_FLUSH_RECORDS_MAX
from shardraft.storage.store import DiskStore
from tests.contracts.store_world import SHARD_MAP, flush, state_at
from tests.storage.conftest import DiskWorld, flip_everywhere

PAGE_BYTES = 4096
IS_BRANCH, IS_LEAF = 1, 2
"""The page kind flags, a u16 at offset 10 of an LMDB page. The u16 at offset 12 is the end of the row offsets."""
KEYS = {b"j/%05d" % number: Stored(number, b"value %d" % number) for number in range(1, 3000)}


def run_idle_work(store: DiskStore) -> None:
    while store.merge_when_idle() or store.state.scrub():
        pass


@pytest.fixture
def directory(disk_world: DiskWorld) -> Path:
    """A closed data directory whose keys are all in the main tree."""
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    flush(store, state_at(1, 0, 0), dict(KEYS))
    run_idle_work(store)
    return disk_world.close(store)


def change(directory: Path, edit: Callable[[bytearray], None]) -> None:
    path = directory / "state" / "data.mdb"
    data = bytearray(path.read_bytes())
    edit(data)
    path.write_bytes(data)


def flip_a_key(data: bytearray) -> None:
    key = next(key for key in KEYS if data.count(key) == 1)
    data[data.find(key) + 3] ^= 1


def flip_a_separator(data: bytearray) -> None:
    page = next(page for page in pages_of(data, IS_BRANCH) if data.find(b"j/", page, page + PAGE_BYTES) > 0)
    data[data.find(b"j/", page + PAGE_BYTES * 3 // 4) + 3] ^= 1


def lower_a_separator(data: bytearray) -> None:
    page = next(page for page in pages_of(data, IS_BRANCH) if data.find(b"j/", page, page + PAGE_BYTES) > 0)
    data[data.find(b"j/", page + PAGE_BYTES * 3 // 4) + 2] &= ~0x10


def pages_of(data: bytearray, kind: int) -> list[int]:
    return [at for at in range(2 * PAGE_BYTES, len(data), PAGE_BYTES) if data[at + 10] == kind]


@pytest.mark.sweep
@pytest.mark.parametrize("flip", [flip_a_key, flip_a_separator, lower_a_separator])
def test_a_flipped_bit_hides_no_key(directory: Path, disk_world: DiskWorld, flip: Callable[[bytearray], None]) -> None:
    change(directory, flip)
    store = disk_world.open(directory)
    store.recover()
    errors = 0
    for key, stored in KEYS.items():
        try:
            assert store.get(1, key) == stored
        except StorageError:
            errors += 1
    assert errors >= 1
    with pytest.raises(StorageError, match=r"the disk changed (it|them); replace this host under a new id"):
        run_idle_work(store)


@pytest.mark.parametrize("step", [-1, 1], ids=["lower", "higher"])
@pytest.mark.linux
def test_a_changed_separator_of_a_run_is_detected_by_scrubbing_and_at_startup(disk_world: DiskWorld, step: int) -> None:
    """The leaves are intact, so the run still matches its digest."""

    def move_separators(data: bytearray) -> None:
        found = [data.find(b"j/0", page, page + PAGE_BYTES) for page in pages_of(data, IS_BRANCH)]
        assert max(found) > 0
        for at in set(found) - {-1}:
            data[at + 3] += step  # By 1,000 keys, which is less than the leaves of one page hold.

    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    keys = [b"j/%05d" % number for number in range(SMALL_FLUSH_RECORDS_MAX + 1)]
    flush(store, state_at(1, 0, 0), dict.fromkeys(keys, Stored(1, bytes(150))))
    directory = disk_world.close(store)
    store = disk_world.open(directory)
    change(directory, move_separators)
    with pytest.raises(StorageError, match="a run of flushed keys is damaged"):
        all(iter(store.state.scrub, False))
    with pytest.raises(StorageError, match="a run of flushed keys is damaged"):
        disk_world.reopen(store)


@pytest.mark.parametrize("flip", [flip_a_separator, lower_a_separator])
@pytest.mark.linux
def test_a_flipped_separator_hides_no_renewal_or_expiry(tmp_path: Path, flip: Callable[[bytearray], None]) -> None:
    prefix = SHARD_KEY.pack(1)
    renewals = [(prefix + RENEWAL_PREFIX + key, encode_record(key, Expiring(1, b"", 5))) for key in KEYS]
    expiries = expiry_rows(1, {(5, key): True for key in KEYS})
    verifier = RowVerifier(RENEWAL_PREFIX)
    verifier.extend(renewals[0][0], renewals[-1][0])
    for name, rows, is_found in (
        ("renewals", renewals, lambda cursor, key: StoredRenewals(cursor, prefix).find(key) == Renewal(1, 5)),
        ("expiries", expiries, lambda cursor, key: (5, key) in islice(_rows_after(cursor, 1, (5, key[:-1])), 10)),
    ):
        path = tmp_path / name / "state"
        path.mkdir(parents=True)
        with lmdb.open(str(path)) as environment, environment.begin(write=True) as transaction:
            transaction.cursor().putmulti(rows)
        change(path.parent, flip)
        results = []
        with lmdb.open(str(path)) as environment, environment.begin() as transaction:
            for key in KEYS:
                with suppress(StorageError):
                    results.append(is_found(TreeCursor(transaction.cursor(), verifier), key))
        assert all(results), name
        assert 0 < len(results) < len(KEYS), name


def test_a_scan_misdirected_past_its_start_key_raises_an_error(directory: Path, disk_world: DiskWorld) -> None:
    change(directory, flip_a_separator)
    store = disk_world.open(directory)
    found = 0
    for key in KEYS:
        try:
            assert next(store.scan(1, key, b""))[0] == key
            found += 1
        except StorageError:
            pass
    assert 0 < found < len(KEYS)


def test_rows_lost_from_a_page_are_detected_by_scrubbing_and_at_startup(directory: Path, disk_world: DiskWorld) -> None:
    """The neighboring rows are intact, so the scrub detects the loss only by the row count."""

    def shorten_a_page(data: bytearray) -> None:
        page = next(at for at in pages_of(data, IS_LEAF) if data.count(b"j/", at, at + PAGE_BYTES) > 20)
        end = struct.unpack_from("<H", data, page + 12)[0]
        struct.pack_into("<H", data, page + 12, end - 2)

    store = disk_world.open(directory)
    change(directory, shorten_a_page)
    with pytest.raises(StorageError, match=f"has {len(KEYS) - 1} keys and should have {len(KEYS)}"):
        run_idle_work(store)
    with pytest.raises(StorageError, match="do not fit it"):
        disk_world.reopen(store)


def test_keys_are_scrubbed_once_a_day(directory: Path, disk_world: DiskWorld) -> None:
    store = disk_world.open(directory)
    store.recover()
    now = [1e6]
    scrubbing = store.state.scrubbing
    scrubbing._clock = lambda: now[0]
    steps = [store.state.scrub() for _ in range(8)]
    assert steps.count(True) >= 3
    assert steps[-1] is False
    now[0] += 80_000
    assert not store.state.scrub()
    now[0] += 10_000
    assert store.state.scrub()
    flush(store, state_at(1, 0, 0), {b"j": Stored(1, b"comes while others are counted")})
    run_idle_work(store)


def test_a_run_that_lost_a_leaf_is_detected_at_startup_and_while_idle(disk_world: DiskWorld) -> None:
    """Rows that are missing from a run would expose older values."""
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    for number in (1, 2):
        flush(store, state_at(1, 0, 0), {b"%05d" % key: Stored(number, b"v") for key in range(5000)}, number=number)
    state = store._state
    run = state._run_databases[state._runs[0]]
    disk_world.crash(store).recover()
    with state.writing() as transaction:
        transaction.delete(next(transaction.cursor(run).iternext(values=False)), db=run)
    with pytest.raises(StorageError, match="a run of flushed keys is damaged"):
        disk_world.crash(store).recover()
    with pytest.raises(StorageError, match="a run of flushed keys is damaged"):
        run_idle_work(store)


def rewritten(disk_world: DiskWorld) -> tuple[DiskStore, bytearray, int]:
    """Overwrite some keys, so that the state file still has freed pages with their old values.

    Returns the store, the contents of the file, and the offset of the main tree's root page.
    """
    store = disk_world.make_store()
    store.save_shard_map(SHARD_MAP)
    store.recover()
    for number, value in enumerate((b"old", b"new"), 1):
        flush(store, state_at(1, 0, 0), dict.fromkeys(list(KEYS)[:40], Stored(number, value * 80)), number=number)
    with store._state.lmdb.begin() as transaction:
        root = int.from_bytes(transaction.get(b"keys", b"")[-8:], "little")
    return store, bytearray((store.directory / "state" / "data.mdb").read_bytes()), root * PAGE_BYTES


def rows_of(data: bytearray, page: int) -> list[int]:
    end = struct.unpack_from("<H", data, page + 12)[0]
    return [page + offset for (offset,) in struct.iter_unpack("<H", data[page + 16 : page + end])]


@pytest.mark.heavy
def test_each_flipped_bit_of_headers_offsets_and_page_numbers_is_noticed(disk_world: DiskWorld) -> None:
    store, data, root = rewritten(disk_world)
    state = disk_world.close(store) / "state"
    leaves = [struct.unpack_from("<I", data, row)[0] * PAGE_BYTES for row in rows_of(data, root)]
    offsets = [row + byte for row in rows_of(data, root) for byte in range(6)]
    for page in (root, leaves[0], leaves[-1]):
        offsets += [page + byte for byte in range(16 + 2 * len(rows_of(data, page))) if byte not in (8, 9)]  # Padding.
    with (state / "data.mdb").open("r+b") as file:
        for at in offsets:
            for bit in range(8):
                os.pwrite(file.fileno(), bytes([data[at] ^ 1 << bit]), at)
                with pytest.raises(StorageError, match="the disk changed it"):
                    check_pages(state, [b"keys"])
            os.pwrite(file.fileno(), data[at : at + 1], at)
    check_pages(state, [b"keys"])


@pytest.mark.linux
def test_an_earlier_version_of_a_page_is_noticed(disk_world: DiskWorld) -> None:
    """The rows of the older page are intact, sorted and equal in number, so only digests and the page check
    detect it.
    """
    store, data, root = rewritten(disk_world)
    pages = {at // PAGE_BYTES: data[at : at + PAGE_BYTES] for at in pages_of(data, IS_LEAF)}
    earlier = next(number for number, page in pages.items() if b"j/00001" in page and b"oldold" in page)
    with (store.directory / "state" / "data.mdb").open("r+b") as file:
        os.pwrite(file.fileno(), struct.pack("<I", earlier), rows_of(data, root)[0])
    with pytest.raises(StorageError, match="not those that were written"):
        run_idle_work(store)
    directory = disk_world.close(store)
    with pytest.raises(StorageError, match="both free and in use"):
        disk_world.open(directory)
    with pytest.raises(StorageError, match="both free and in use"):
        shrink_state(directory)


@pytest.mark.parametrize("seed", range(2))
def test_the_page_check_accepts_every_page_that_lmdb_writes(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    keys = [draw.randbytes(draw.randint(1, 500)) for _ in range(600)]
    with lmdb.open(str(tmp_path), map_size=1 << 28, max_dbs=2, sync=False, lib_version=0) as environment:
        trees = [environment.open_db(name) for name in (b"one", b"other")]
        reader = environment.begin()  # An open reader makes free pages accumulate.
        for number in range(60):
            tree, deleted = draw.choice(trees), draw.random()
            with environment.begin(tree, write=True) as transaction:
                for key in draw.choices(keys, k=draw.choice((1, 30, 600))):
                    if draw.random() < deleted:
                        transaction.delete(key)
                    else:
                        transaction.put(key, bytes(draw.randrange(draw.choice((4, 300, 20_000)))))
                if draw.random() < 0.1:
                    transaction.drop(tree, delete=False)
            if number == 20:
                reader.abort()
            check_pages(tmp_path, [b"one"])


@pytest.mark.replaces_code
def test_a_corrupt_key_of_a_large_value_is_not_reported_as_absent(
    disk_world: DiskWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shardraft.storage.state.lookups.REMEMBERED_MAX", 1)
    store, _, _ = rewritten(disk_world)
    large = Stored(3, bytes(CHECKED_BYTES_MAX))
    flush(store, state_at(1, 0, 0), {b"j/huge": large, b"j/large": large}, number=3)
    assert store.get(1, b"j/in between") is None
    directory = disk_world.close(store)
    flip_everywhere(directory / "state" / "data.mdb", b"j/large")
    store = disk_world.open(directory)
    with pytest.raises(StorageError, match="the disk changed"):
        store.get(1, b"j/large")
