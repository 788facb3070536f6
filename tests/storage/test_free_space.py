"""The store on a nearly full disk. ``tests/stages/mounts`` has the drills on real file systems."""

from random import Random

import pytest

from shardraft.config import Limits
from shardraft.errors import StorageError
from shardraft.host.disk.free_space import FILE_GROWTH_BYTES_MAX, FreeSpace
from shardraft.kv.commands import Stored
from shardraft.storage.directory import DataDirectory
from shardraft.storage.state import writing
from shardraft.storage.state.runs import MERGED_RUNS, RUNS_MAX
from shardraft.storage.store import START_FREE_BYTES_MIN
from tests.contracts.store_world import SHARD_MAP, flush, scanned, state_at

MIB = 1 << 20
FLOOR_BYTES = 32 * MIB


class SmallDisk:
    """A store whose free disk space falls as its state file grows."""

    def __init__(self, disk_world, monkeypatch):
        monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 2)
        self.store = disk_world.make_store()
        self.store.save_shard_map(SHARD_MAP)
        self.store.recover()
        self.table, self._index, self._random = {}, 0, Random(1)
        self.leave(1 << 40)
        monkeypatch.setattr(DataDirectory, "free_bytes", lambda _: self.free_bytes())

    def _file_bytes(self):
        return (self.store.directory / "state" / "data.mdb").stat().st_size

    def free_bytes(self):
        return self._size_bytes - self._file_bytes()

    def leave(self, free_bytes):
        self._size_bytes = self._file_bytes() + free_bytes

    def add_runs(self, runs, records=200):
        for _ in range(runs):
            self._index += 1
            changes = {b"a" + self._random.randbytes(2): Stored(self._index, bytes(1000)) for _ in range(records)}
            self.table |= changes
            flush(self.store, state_at(1, self._index), changes, number=self._index)

    def sweep(self):
        while self.store.sweep():
            pass
        assert dict(scanned(self.store, 1)) == self.table


@pytest.fixture
def disk(disk_world, monkeypatch):
    return SmallDisk(disk_world, monkeypatch)


def test_runs_wait_for_a_joint_merge_only_while_space_is_plentiful(disk):
    requests = []
    disk.store.on_merge_request(lambda: requests.append(None))
    disk.add_runs(3)
    disk.store.request_merge_if_scarce(disk.store.disk_usage())
    disk.sweep()
    assert (len(disk.store.state.run_sizes), len(requests)) == (3, 0)
    disk.leave(330 * MIB)
    disk.store.request_merge_if_scarce(disk.store.disk_usage())
    disk.add_runs(2)
    assert (len(disk.store.state.run_sizes), len(requests)) == (0, 1)


def test_runs_that_do_not_fit_together_are_merged_one_at_a_time(disk):
    disk.add_runs(MERGED_RUNS - 1)
    merge_bytes = disk.store.disk_usage().merge_bytes
    assert merge_bytes < 2 * disk.store.state.runs_bytes()
    disk.leave(FLOOR_BYTES + merge_bytes + MIB)  # A step also copies the pages that it changes.
    disk.sweep()
    assert disk.store.state.run_sizes == ()


def test_no_merge_begins_without_space_and_flushes_wait_once_all_runs_are_used(disk):
    disk.leave(FLOOR_BYTES - 1)
    disk.add_runs(RUNS_MAX - 1, records=10)
    assert not disk.store.disk_usage().must_merge_first
    disk.add_runs(1, records=10)
    assert not disk.store.merge_when_idle()
    assert disk.store.disk_usage().must_merge_first
    disk.leave(2 * FLOOR_BYTES)
    assert not disk.store.disk_usage().must_merge_first
    disk.sweep()
    assert disk.store.state.run_sizes == ()


@pytest.mark.heavy
def test_an_interrupted_joint_merge_can_be_repeated_one_run_at_a_time(disk, disk_world):
    disk.add_runs(4)
    disk.store.state.merge_oldest(4)
    store = disk_world.crash(disk.store)
    store.recover()
    while store.state.run_sizes:
        store.state.merge_oldest(1)
        assert dict(scanned(store, 1)) == disk.table


def test_a_full_directory_says_how_much_space_it_needs_to_start(disk, disk_world):
    disk.add_runs(2)
    directory = disk_world.close(disk.store)
    disk.leave(START_FREE_BYTES_MIN - 1)
    with pytest.raises(StorageError, match=r"is full, .* add 32\d MiB, and start the host again"):
        disk_world.open(directory)
    disk.leave(START_FREE_BYTES_MIN)
    store = disk_world.open(directory)
    store.recover()
    assert dict(scanned(store, 1)) == disk.table


@pytest.fixture
def accepts_puts(disk, monkeypatch):
    """A function that lets the store measure the given sizes, and returns whether puts may resume."""

    def measure(file_mib, state_mib, free_mib):
        disk.leave(free_mib * MIB)
        monkeypatch.setattr(disk.store.state, "used_bytes", lambda: file_mib * MIB)
        monkeypatch.setattr(disk.store.state, "unused_bytes", lambda: (file_mib - state_mib) * MIB)
        disk.store.disk_usage()
        return FreeSpace(disk.store.disk_usage(), Limits()).for_puts(was_low=True) >= 0

    return measure


def test_deleting_a_small_part_lets_puts_resume_until_the_file_grows_again(accepts_puts):
    assert accepts_puts(49_000, 45_000, 1115)
    assert not accepts_puts(50_000, 45_000, 115)
    assert not accepts_puts(50_000, 44_937, 115)
    assert accepts_puts(50_000, 44_936, 115)
    assert accepts_puts(50_001, 44_936, 114), f"the file may grow by {FILE_GROWTH_BYTES_MAX:,} bytes"
    assert not accepts_puts(50_002, 44_936, 113), "the new pages are scattered too"


@pytest.mark.parametrize("history", [[(776, 500, 238), (906, 540, 98)], [(776, 9, 238), (906, 20, 98)]])
def test_puts_refill_an_emptied_file_that_had_grown_beside_scattered_pages(accepts_puts, history):
    for sizes in history:
        accepts_puts(*sizes)
    assert all(accepts_puts(906, state_mib, 98) for state_mib in range(20, 680, 10))
    assert not accepts_puts(906, 750, 98)


def test_puts_continue_in_the_free_pages_after_a_restart(accepts_puts):
    assert accepts_puts(906, 500, 98)


def test_a_process_counts_the_unmerged_runs_and_the_free_pages_of_its_siblings(disk, disk_world):
    sibling = disk_world.make_store()
    for store in (disk.store, sibling):
        store.share_machine(disk.store.directory, 2)
    assert sibling.disk_usage().siblings_bytes == 0
    disk.add_runs(1, records=1200)
    assert sibling.disk_usage().siblings_bytes < -2 * MIB
    disk.leave(100 * MIB)
    disk.sweep()
    assert sibling.disk_usage().siblings_bytes >= MIB
    assert disk.store.disk_usage().siblings_bytes == 0
