"""Repeated lists are answered from the index cache, and equal a dictionary whatever happens to the store."""

from __future__ import annotations

import tracemalloc
from itertools import count

import pytest

from shardraft.host.turn import StateBatch
from shardraft.kv.index_cache import INDEX_CACHE_BYTES_MAX, TRACKED_QUERIES_MAX, IndexCache, IndexQuery
from shardraft.kv.scan import IndexedKeys
from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.shards.keyspace import prefix_range
from shardraft.storage.state import writing
from tests.contracts.store_walks import EVERYTHING
from tests.contracts.store_world import send_snapshot
from tests.kv.replica import delete, put
from tests.storage.test_key_index import IndexedHost

SMALL_CACHE_BYTES = 200_000


class CachingHost(IndexedHost):
    """A host that repeats the same lists after each step, so that any outdated result would be returned."""

    def __init__(self, world, cache_bytes=INDEX_CACHE_BYTES_MAX, **options):
        self._cache_bytes = cache_bytes
        self.store_reads = self.cached_lists = 0
        super().__init__(world, **options)

    def _start(self):
        self.index_cache, read_index = IndexCache(self._cache_bytes), self.store.read_index

        def counted(*arguments):
            self.store_reads += 1
            return read_index(*arguments)

        self.store.read_index = counted
        super()._start()

    def list(self, within=EVERYTHING, machines=None, **options):
        """Compare a list with the dictionary. Returns how often it has read the store's index."""
        before, spans = self.store_reads, [each.key_range for each in machines or self.machines]
        rows = [
            row for page in self.pages(within, machines, **options) for row in zip(page.keys, page.found, strict=True)
        ]
        keys = [key for key in self.expected if within.holds(key[2:]) and any(span.holds(key) for span in spans)]
        keys.sort(key=lambda key: key[2:], reverse=options.get("reverse", False))
        assert rows == [(key, self.expected[key]) for key in keys]
        assert self.index_cache.size_bytes <= self._cache_bytes
        self.cached_lists += self.store_reads == before
        return self.store_reads - before

    def check_at_random(self):
        for _ in range(2):
            self.list()
            self.list(reverse=True, rows_max=50)
            self.list(prefix_range(b"a/"), bytes_max=9000)
            self.list(prefix_range(b"a/"), self.machines[-1:])
            keys = [key for page in self.pages(with_values=False) for key in page.keys]
            assert keys == [key for page in self.pages() for key in page.keys]

    def end_flush(self):
        """Also list while the store has the flush, and the machines do not know that yet."""
        if self._images is not None:
            self.store.commit_state(StateBatch(1, self._images))
            for machine in self.machines:
                self.list()
                machine.end_flush()
            self._images, self._flushed = None, self._flushing

    def install_other_snapshot(self):
        """Replace a shard's keys with different ones, without a flush."""
        self.flush()
        machine = self.random.choice(self.machines)
        saved = {key: each for key, each in self.expected.items() if machine.key_range.holds(key)}
        index, term = send_snapshot(self.store, machine.shard, self.store)
        self.store.drop_snapshot(7)
        self.write_and_flush()
        self.check_at_random()
        machine.restore(self.store.install_snapshot(machine.shard, index, term))
        self.expected = {key: each for key, each in self.expected.items() if not machine.key_range.holds(key)} | saved
        self._flushed = dict(self.expected)

    def steps(self):
        return [*super().steps(), self.install_other_snapshot]

    def add(self, prefix, keys, value=bytes(100)):
        self.apply([put(prefix + b"%05d" % number, value) for number in range(keys)])
        self.flush()
        return prefix_range(prefix)


@pytest.mark.parametrize(("seed", "cache_bytes"), [(0, INDEX_CACHE_BYTES_MAX), (1, 60_000), (2, SMALL_CACHE_BYTES)])
@pytest.mark.heavy
def test_repeated_lists_agree_with_a_sorted_dictionary(disk_world, seed, cache_bytes):
    host = CachingHost(disk_world, cache_bytes, seed=seed)
    host.write(200)
    for step in host.random.sample(host.steps() * 2, 2 * len(host.steps())):
        step()
        host.check_at_random()
    assert host.cached_lists > 50


def test_a_list_is_cached_from_its_second_read_until_the_next_flush(disk_world):
    host = CachingHost(disk_world)
    within = host.add(b"a/", 20)
    assert (host.list(within), host.index_cache.size_bytes) == (1, 0)
    assert [host.list(within), host.list(within)] == [1, 0]
    for operation in (put(b"a/00003", b"changed"), put(b"a/00003x", b"new"), delete(b"a/00007")):
        host.apply([operation])
        assert host.list(within) == 0
    host.flush()
    assert [host.list(within), host.list(within)] == [1, 0]


def test_repeated_keys_without_values_are_cached_apart_from_the_rows(disk_world):
    host = CachingHost(disk_world)
    within, before = host.add(b"a/", 20), host.store_reads
    assert [len(next(host.pages(within, with_values=False)).keys) for _ in range(3)] == [20] * 3
    assert host.store_reads - before == 2
    assert host.list(within) == 1


def test_a_page_that_the_time_slice_has_cut_short_is_not_cached(disk_world):
    host = CachingHost(disk_world, clock=count(step=TIME_SLICE_US).__next__)
    within = host.add(b"a/", 5)
    assert min(host.list(within) for _ in range(3)) >= 5


def test_a_page_that_deleted_keys_have_cut_short_is_not_cached(disk_world, monkeypatch):
    """A cached page would neither request the merge that removes those keys, nor get longer after it."""
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 0)
    host = CachingHost(disk_world)
    within = host.add(b"a/", 3000)
    host.apply([delete(b"a/%05d" % number) for number in range(2999)])
    host.flush()
    assert min(host.list(within, bytes_max=1000) for _ in range(3)) > 1


def test_exports_do_not_evict_a_list_that_is_in_use(disk_world):
    host = CachingHost(disk_world, SMALL_CACHE_BYTES)
    settings, exported = host.add(b"settings/", 200), host.add(b"data/", 1500)
    host.list(settings)
    host.list(settings)
    store_reads = []
    for _ in range(4):
        store_reads.append(host.list(exported, rows_max=100))
        assert host.list(settings) == 0
    assert store_reads[0] == store_reads[1] > store_reads[2] == store_reads[3]


def test_a_list_that_is_no_longer_used_makes_room(disk_world):
    host = CachingHost(disk_world, SMALL_CACHE_BYTES)
    for within in (host.add(b"a/", 500), host.add(b"b/", 500)):
        assert [host.list(within) for _ in range(3)] == [1, 1, 0]


def test_a_page_larger_than_the_cache_is_not_cached(disk_world):
    host = CachingHost(disk_world, SMALL_CACHE_BYTES)
    within = host.add(b"a/", 1, bytes(SMALL_CACHE_BYTES))
    assert [host.list(within) for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize(("others", "is_cached"), [(TRACKED_QUERIES_MAX - 1, True), (TRACKED_QUERIES_MAX, False)])
def test_only_a_recent_query_counts_as_repeated(others, is_cached):
    cache = IndexCache()
    repeated, *rest = (IndexQuery((1,), (), b"", b"", False, True, rows, 1) for rows in range(1 + others))
    for query in (repeated, *rest, repeated):
        cache.offer(query, 1, IndexedKeys([], [], None, 0))
    assert (cache.find(repeated) is not None) == is_cached


@pytest.mark.parametrize(("lists", "keys"), [(1, 2000), (100, 1)])
def test_the_size_covers_the_memory_of_the_results(disk_world, lists, keys):
    host = CachingHost(disk_world, shards=8)
    host.apply([put(b"%03d/%05d" % divmod(number, keys), b"value") for number in range(lists * keys)])
    host.flush()
    tracemalloc.start()
    try:
        for number in [*range(lists)] * 2:
            next(host.pages(prefix_range(b"%03d/" % number)))
        size_bytes, with_results = host.index_cache.size_bytes, tracemalloc.get_traced_memory()[0]
        host.index_cache.clear()
        freed_bytes = with_results - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert size_bytes // 8 < freed_bytes <= size_bytes
