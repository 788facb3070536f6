"""A read that the time slice interrupts keeps its progress."""

from itertools import count

import pytest

from shardraft.kv.time_slice import TIME_SLICE_US
from shardraft.kv.walk import KeyWalk
from shardraft.shards.keyspace import Partitioning, prefix_range
from shardraft.storage.state import writing
from tests.contracts.store_walks import PLENTY_BYTES, WalkedHost
from tests.kv.replica import put
from tests.storage.visits import LAYOUTS, Visits, reads_of

KEYS, SOURCES = 200, 4
SLICE_ROWS = 40


def put_others(host, batch):
    host.apply([put(b"%s/%d/%d" % (kind, batch, number)) for kind in (b"carts", b"~orders") for number in range(100)])


@pytest.mark.heavy
@pytest.mark.replaces_code
@pytest.mark.parametrize("layout", LAYOUTS)
def test_short_slices_add_little_work_beside_runs_and_buffers_of_other_keys(disk_world, monkeypatch, layout):
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 0)
    partitioning, has_index, prefix = LAYOUTS[layout]
    visits, row_us = Visits(monkeypatch), 0
    host = WalkedHost(
        disk_world, partitioning, has_index=has_index, shards=1, slots=64, clock=lambda: visits.rows * row_us
    )
    host.apply([put(b"%s%d" % (prefix, number)) for number in range(KEYS)])
    for batch in range(SOURCES - 1):
        host.flush()
        put_others(host, batch)
    for name, read in reads_of(host, prefix).items():
        row_us = 0
        uninterrupted = visits.of(read, KEYS)
        row_us = TIME_SLICE_US // SLICE_ROWS
        assert visits.of(read, KEYS) <= 1.5 * uninterrupted, name
        row_us = TIME_SLICE_US  # Each step now passes a single key, and must seek in every source again.
        assert visits.of(read, KEYS) <= 2 * SOURCES * uninterrupted, name


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("layout", ["tag without index", "range"])
def test_an_interrupted_count_of_rows_in_key_order_returns_a_partial_page(disk_world, layout, reverse):
    partitioning, has_index, prefix = LAYOUTS[layout]
    host = WalkedHost(disk_world, partitioning, has_index=has_index, clock=count(step=TIME_SLICE_US // 4).__next__)
    host.apply([put(b"%s%d" % (prefix, number)) for number in range(KEYS)])
    host.flush()
    host.time_slice.begin()
    parts = host.machines, [machine.key_range for machine in host.machines]
    walk = KeyWalk(prefix_range(prefix), partitioning.slot_bytes, reverse, with_values=False)
    page = walk.read(*(host.tag_span() if partitioning is Partitioning.HASH else parts), KEYS, PLENTY_BYTES)
    assert 0 < len(page.keys) < KEYS
    assert sum(page.rest.holds(key[partitioning.slot_bytes :]) for key in host.expected) == KEYS - len(page.keys)


@pytest.mark.replaces_code
def test_a_scan_does_not_search_the_slots_of_a_run_that_lacks_its_prefix(disk_world, monkeypatch):
    monkeypatch.setattr(writing, "SMALL_FLUSH_RECORDS_MAX", 0)
    visits, host = Visits(monkeypatch), WalkedHost(disk_world, shards=1, slots=64)
    host.apply([put(b"jobs/%d" % number) for number in range(KEYS)])
    host.flush()
    read = reads_of(host, b"jobs/")["list of a replica"]
    alone = visits.of(read, KEYS)
    put_others(host, 0)
    host.flush()
    assert visits.of(read, KEYS) < alone + 10
