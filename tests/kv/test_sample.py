"""A sample gives a shard's size and middle within a few percent, whatever the order and the sizes of the writes."""

from random import Random

import pytest

from shardraft.kv.sample import COARSE_UNITS, EMPTY_SAMPLE, RESOLUTION_MAX, UNIT_BYTES_MAX, Sample
from shardraft.shards.keyspace import KeyRange

KEYS = [b"%06d" % number for number in range(20_000)]


def rows(keys, size_bytes, random):
    return {key: random.randbytes(4) + bytes(size_bytes - 4 - len(key)) for key in keys}


def in_flushes(changes, count):
    items = list(changes.items())
    return [dict(items[start : start + count]) for start in range(0, len(items), count)]


WORKLOADS = {
    "random keys": lambda random: in_flushes(rows(random.sample(KEYS, len(KEYS)), 100, random), 3_000),
    "many tiny flushes": lambda random: in_flushes(rows(random.sample(KEYS, 8_000), 100, random), 3),
    "every second key deleted": lambda random: [rows(KEYS, 128, random), dict.fromkeys(KEYS[::2])],
    "a few large values": lambda random: [rows(KEYS, 50, random) | rows(KEYS[100:130], 100_000, random)],
    "overwritten": lambda random: [
        rows(random.sample(KEYS, 5_000), random.choice([30, 300]), random) for _ in range(12)
    ],
    "grown, then mostly deleted": lambda random: [
        rows(KEYS, 50, random),
        rows(KEYS, 400, random),
        dict.fromkeys(KEYS[:15_000]),
    ],
}


@pytest.mark.parametrize("workload", WORKLOADS)
def test_the_size_and_the_middle_are_close(workload):
    sample, stored = EMPTY_SAMPLE, {}
    for changes in WORKLOADS[workload](Random(1)):
        estimated_bytes = sample.bytes_without({}, changes) + sum(len(k) + len(v) for k, v in changes.items() if v)
        sample = sample.updated(changes)
        stored |= changes
        assert sample.size_bytes == estimated_bytes
        assert len(sample.weights) <= 2 * RESOLUTION_MAX
    sizes = {key: len(key) + len(record) for key, record in stored.items() if record}
    assert sample.weights.keys() <= sizes.keys()
    assert sample.size_bytes == sum(sample.weights.values()) == pytest.approx(sum(sizes.values()), rel=0.1)
    for boundary in KEYS[115], KEYS[10_000], KEYS[17_500]:
        share = sum(size for key, size in sizes.items() if key < boundary) / sum(sizes.values())
        assert sample.part(KeyRange(b"", boundary)).size_bytes / sample.size_bytes == pytest.approx(share, abs=0.05)


@pytest.mark.parametrize(("keys", "is_exact"), [(128, True), (129, False)])
def test_a_sample_has_every_key_up_to_twice_its_resolution_and_the_exact_size_of_new_keys(keys, is_exact):
    sample = EMPTY_SAMPLE.updated(rows(KEYS[:keys], 100, Random(1)), 64)
    assert (len(sample.weights) == keys, not sample.unit_bytes, sample.size_bytes) == (is_exact, is_exact, 100 * keys)


def test_a_large_shard_keeps_a_key_for_each_unit_but_only_some_are_sorted():
    sample = Sample(dict.fromkeys(KEYS, UNIT_BYTES_MAX), len(KEYS) * UNIT_BYTES_MAX, UNIT_BYTES_MAX).updated({})
    assert (len(sample.weights), sample.unit_bytes) == (len(KEYS), UNIT_BYTES_MAX)
    ascending = sample.ascending()
    assert ascending == sorted(ascending)
    assert RESOLUTION_MAX < len(ascending) <= 4 * RESOLUTION_MAX + 1
    assert sum(weight for _, weight in ascending) == sample.size_bytes


@pytest.mark.parametrize(("units", "is_coarse"), [(COARSE_UNITS - 2, True), (COARSE_UNITS + 2, False)])
def test_a_sample_is_coarse_once_few_of_its_units_remain(units, is_coarse):
    sample = EMPTY_SAMPLE.updated(rows(KEYS, 100, Random(1)))
    assert sample.updated(dict.fromkeys(KEYS[units * len(KEYS) // RESOLUTION_MAX :])).is_coarse is is_coarse
