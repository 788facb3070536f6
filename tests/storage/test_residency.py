"""A sample of a batch's keys shows whether they are cached, and disk reads show whether lookups are cold."""

from types import SimpleNamespace

import pytest

from shardraft.kv.commands import Stored
from shardraft.storage.state import residency
from shardraft.storage.state.residency import (
    KEYS_PER_DISK_READ_MAX,
    KEYS_PER_SAMPLE,
    PERIOD_SECONDS,
    SAMPLED_BYTES_MAX,
    ColdLookups,
    Residency,
)

KEYS = [b"%d" % number for number in range(10 * KEYS_PER_SAMPLE)]


class Cache:
    def __init__(self, monkeypatch, cached=(), value=b""):
        self.cached, self.value, self.reads = set(cached), value, 0
        monkeypatch.setattr(residency, "disk_reads", lambda: len(self.cached))
        self.is_cached = Residency(self.get).is_cached

    def get(self, shard, key):
        self.reads += 1
        self.cached.add(key)
        return Stored(1, self.value)


def test_cached_keys_cost_only_their_sample(monkeypatch):
    cache = Cache(monkeypatch, KEYS)
    assert (cache.is_cached(1, KEYS), cache.reads) == (True, 10)


def test_each_retry_notices_uncached_keys_with_one_read(monkeypatch):
    cache = Cache(monkeypatch)
    assert ([cache.is_cached(1, KEYS) for _ in range(5)], cache.reads) == ([False] * 5, 5)


@pytest.mark.parametrize(("count", "is_cached"), [(KEYS_PER_SAMPLE - 1, True), (KEYS_PER_SAMPLE, False)])
def test_a_few_keys_are_not_sampled(monkeypatch, count, is_cached):
    assert Cache(monkeypatch).is_cached(1, KEYS[:count]) is is_cached


def test_large_values_end_the_sample(monkeypatch):
    cache = Cache(monkeypatch, KEYS, bytes(SAMPLED_BYTES_MAX // 2))
    assert (cache.is_cached(1, KEYS), cache.reads) == (True, 2)


@pytest.mark.parametrize("cached", [KEYS[: len(KEYS) // 2], KEYS[len(KEYS) // 2 :]])
def test_a_short_sample_notices_uncached_keys_at_either_end(monkeypatch, cached):
    assert not Cache(monkeypatch, cached, bytes(SAMPLED_BYTES_MAX // 2)).is_cached(1, KEYS)


def test_lookups_are_cold_for_a_period_after_enough_of_them_have_read_the_disk(monkeypatch):
    machine = SimpleNamespace(seconds=1.0, reads=500)
    monkeypatch.setattr(residency, "time", SimpleNamespace(monotonic=lambda: machine.seconds))
    monkeypatch.setattr(residency, "disk_reads", lambda: machine.reads)
    lookups, keys = ColdLookups(), 10 * KEYS_PER_DISK_READ_MAX
    were_cold = False
    for reads, are_cold in (9, False), (10, True), (0, False), (0, False):
        assert lookups.are_cold() is were_cold
        lookups.keys += keys
        machine.reads += reads
        assert lookups.are_cold() is were_cold
        machine.seconds += PERIOD_SECONDS
        were_cold = are_cold
