"""Samples are rebuilt from the main tree's pages at startup, and from its rows once they are coarse."""

import pytest

from shardraft.kv.commands import Stored
from shardraft.kv.sample import RESOLUTION_MAX
from shardraft.octets.plain import row_at_byte
from shardraft.shards.keyspace import KeyRange
from shardraft.storage.state import digests, sampling, writing
from shardraft.storage.state.sampling import RESOLUTION_MIN, RUN_UNIT_BYTES_MIN
from tests.contracts.store_samples import sizes_of, table
from tests.contracts.store_world import flush, state_at
from tests.storage.test_digests import started_store


def idle(store):
    while store.merge_when_idle():
        pass


@pytest.mark.parametrize("host_resolution", [sampling.HOST_RESOLUTION, 50])
def test_the_pages_of_small_and_large_rows_give_the_size_and_the_middle(disk_world, monkeypatch, host_resolution):
    store, items = started_store(disk_world), table(range(8_000)) | table(range(6_000, 6_100), 9_000)
    flush(store, state_at(1, 0, 0), items)
    idle(store)
    monkeypatch.setattr(sampling, "HOST_RESOLUTION", host_resolution)
    sample, sizes = disk_world.reopen(store).sample(1), sizes_of(items)
    assert sample.weights.keys() < sizes.keys()
    assert sample.size_bytes == pytest.approx(sum(sizes.values()), rel=0.01)
    lower_bytes = sum(size for key, size in sizes.items() if key < b"a06020")
    assert sample.part(KeyRange(b"", b"a06020")).size_bytes == pytest.approx(lower_bytes, rel=0.15)


def test_a_start_samples_the_live_rows_of_runs(disk_world, monkeypatch):
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 0)
    store, items = started_store(disk_world), table(range(6_000))
    flush(store, state_at(1, 0, 0), items)
    idle(store)
    flush(store, state_at(2, 0, 0), neighbor := {b"z": Stored(1, bytes(100))}, 2)
    mixed = table(range(4_000, 9_000), 10) | table(range(4_000, 9_000, 20), 2_000) | table(range(3), 100_000)
    for number, changes in enumerate([mixed, dict.fromkeys(table(range(1, 9_000, 2))), table(range(0, 9_000, 3))], 3):
        flush(store, state_at(1, 0, 0), changes, number)
        items = items | changes
    store, sizes = disk_world.reopen(store), sizes_of({key: stored for key, stored in items.items() if stored})
    assert len(store.state.run_sizes) == 4
    assert store.sample(2).weights == sizes_of(neighbor)
    assert store.sample(1).weights.keys() < sizes.keys()
    for within in KeyRange(), KeyRange(b"", b"a04000"), KeyRange(b"a04000", b""):
        expected_bytes = sum(size for key, size in sizes.items() if within.holds(key))
        assert store.sample(1).part(within).size_bytes == pytest.approx(expected_bytes, rel=0.15)


def test_a_start_reads_one_row_of_a_run_for_each_unit(disk_world, monkeypatch):
    monkeypatch.setattr(sampling, "HOST_RESOLUTION", 1)
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 0)
    store, items, read = started_store(disk_world), table(range(8_000)), []
    flush(store, state_at(1, 0, 0), items)
    monkeypatch.setattr(sampling, "row_at_byte", lambda *given: read.append(given) or row_at_byte(*given))
    monkeypatch.setattr(sampling, "rows_of_run", lambda run, start: iter(()))
    sample = disk_world.reopen(store).sample(1)
    assert RESOLUTION_MIN <= len(read) <= RESOLUTION_MIN + 1
    assert sample.unit_bytes > RUN_UNIT_BYTES_MIN
    assert sample.size_bytes == pytest.approx(sum(sizes_of(items).values()), rel=0.01)


@pytest.fixture
def shrunk(disk_world):
    """A store whose shard 1 has 30 of its 5,000 keys left."""
    store = started_store(disk_world)
    flush(store, state_at(1, 0, 0), table(range(5_000)))
    flush(store, state_at(1, 0, 0), dict.fromkeys(table(range(30, 5_000))), 2)
    assert store.sample(1).is_coarse
    return store


def test_a_coarse_sample_becomes_exact_when_the_host_is_idle(shrunk):
    idle(shrunk)
    assert shrunk.sample(1).weights == sizes_of(table(range(30)))


@pytest.mark.parametrize("steps", [1, 2, 3])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_change_during_the_rebuilding_is_not_lost(shrunk, monkeypatch, steps, is_removed):
    monkeypatch.setattr(digests, "STEP_ROWS_MAX", 10)
    shrunk.state.purge()
    for _ in range(steps):
        assert shrunk.merge_when_idle()
    if is_removed:
        shrunk.remove_replica(1, 1)
    else:
        flush(shrunk, state_at(1, 0, 0), dict.fromkeys(table([0])), 3)
    idle(shrunk)
    assert shrunk.sample(1).weights == ({} if is_removed else sizes_of(table(range(1, 30))))


@pytest.mark.parametrize(
    ("host_resolution", "resolution"), [(1, RESOLUTION_MIN), (400, 200), (1 << 20, RESOLUTION_MAX)]
)
def test_the_shards_of_a_host_share_its_resolution(disk_world, monkeypatch, host_resolution, resolution):
    monkeypatch.setattr(sampling, "HOST_RESOLUTION", host_resolution)
    store = started_store(disk_world)
    for shard in 2, 1:
        flush(store, state_at(shard, 0, 0), table(range(3_000)) if shard == 1 else {}, shard)
    assert resolution // 2 <= len(store.sample(1).weights) <= resolution + 1
