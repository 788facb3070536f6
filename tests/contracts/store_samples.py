"""The contract of the ``Store`` port: the sample of each shard's flushed keys."""

from __future__ import annotations

import pytest

from shardraft.kv.commands import Stored
from shardraft.kv.records import encode_record
from shardraft.kv.sample import RESOLUTION_MAX
from tests.contracts.store_splits import CHILD, HIGH, LOW, PARENT, prepare_split
from tests.contracts.store_world import StoreFixtures, flush, send_snapshot, started, state_at


def sizes_of(items):
    return {key: len(key) + len(encode_record(key, stored)) for key, stored in items.items()}


def table(numbers, value_bytes=100):
    return {b"a%05d" % number: Stored(1, bytes(value_bytes)) for number in numbers}


class StoreSamplesContract(StoreFixtures):
    def test_a_small_shard_is_sampled_exactly_also_after_a_restart(self, world, store):
        flush(store, state_at(1, 0, 0), table(range(300)))
        flush(store, state_at(1, 0, 0), dict.fromkeys(table(range(100))) | table([299, 300], 9_000), number=2)
        expected = sizes_of(table(range(100, 299)) | table([299, 300], 9_000))
        assert store.sample(1).weights == expected
        again = started(world.crash(store))
        assert [again.sample(shard).weights for shard in (1, 2, 77)] == [expected, {}, {}]

    def test_a_larger_shard_has_a_bounded_sample_of_its_live_keys_also_after_a_restart(self, world, store):
        flush(store, state_at(1, 0, 0), table(range(4_000)))
        flush(store, state_at(1, 0, 0), table(range(3_000, 8_000), 200), number=2)
        flush(store, state_at(1, 0, 0), dict.fromkeys(table(range(1_000))), number=3)
        expected = sizes_of(table(range(1_000, 3_000)) | table(range(3_000, 8_000), 200))
        for sample in store.sample(1), started(world.crash(store)).sample(1):
            assert sample.size_bytes == pytest.approx(sum(expected.values()), rel=0.02)
            assert sample.weights.keys() <= expected.keys()
            assert len(sample.weights) <= 2 * RESOLUTION_MAX

    def test_a_split_divides_the_sample(self, world, store):
        prepare_split(store).split_shard(PARENT, CHILD)
        assert [store.sample(shard).weights for shard in (1, 3)] == [sizes_of(LOW), sizes_of(HIGH)]
        again = started(world.crash(store))
        assert [again.sample(shard).weights for shard in (1, 3)] == [sizes_of(LOW), sizes_of(HIGH)]

    def test_a_flush_that_narrows_a_range_narrows_the_sample(self, store):
        flush(prepare_split(store), PARENT, {}, number=2)
        assert store.sample(1).weights == sizes_of(LOW)

    def test_a_snapshot_that_a_recovery_narrows_has_the_sample_of_its_part(self, store):
        prepare_split(store)
        store.install_snapshot(1, *send_snapshot(store, 1, store), lambda state: CHILD)
        assert store.sample(3).weights == sizes_of(HIGH)

    def test_a_removed_replica_has_no_sample(self, store):
        prepare_split(store).remove_replica(1, 1)
        assert not store.sample(1).weights
