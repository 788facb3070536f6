"""Scans merge the write buffer over the store: every live key once, in order, page by page."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardraft.kv.buffer import Layer
from shardraft.kv.commands import Stored
from shardraft.kv.records import encode_record
from shardraft.kv.scan import ROW_BYTES, Page, RowIterator, read_page
from tests.kv.replica import Replica, delete, put

NO_END, NO_LIMIT = b"", 1 << 40


@pytest.fixture
def replica() -> Replica:
    """Keys k00 to k99: every second is in the store, every fifth in the flushing layer and every seventh in the active
    one. k10 to k19 are deleted.
    """
    replica = Replica()
    replica.write(*(put(b"k%02d" % number) for number in range(0, 100, 2)))
    replica.flush()
    replica.write(*(put(b"k%02d" % number) for number in range(0, 100, 5)), sequence=1)
    replica.begin_flush()
    replica.write(*(put(b"k%02d" % number) for number in range(0, 100, 7)), sequence=2)
    replica.write(*(delete(b"k1%d" % digit) for digit in range(10)), sequence=3)
    return replica


EXPECTED = [
    b"k%02d" % number
    for number in range(100)
    if (number % 2 == 0 or number % 5 == 0 or number % 7 == 0) and number // 10 != 1
]


def keys_of(page: Page) -> list[bytes]:
    return [key for key, _ in page.rows]


def test_a_scan_returns_every_live_key_once_and_in_order(replica: Replica) -> None:
    page = replica.machine.scan(b"", NO_END, 1_000, NO_LIMIT)
    assert keys_of(page) == EXPECTED
    assert page.next_start is None
    assert all(stored == replica.machine.get(key) for key, stored in page.rows)


def test_a_scan_includes_its_start_and_excludes_its_end(replica: Replica) -> None:
    scan = replica.machine.scan
    assert keys_of(scan(b"k02", b"k07", 100, NO_LIMIT)) == [b"k02", b"k04", b"k05", b"k06"]
    assert keys_of(scan(b"k021", b"k040", 100, NO_LIMIT)) == [b"k04"]
    assert keys_of(scan(b"k97", NO_END, 100, NO_LIMIT)) == [b"k98"]
    for start, end in ((b"k10", b"k20"), (b"k50", b"k50"), (b"k50", b"k40")):
        page = scan(start, end, 100, NO_LIMIT)
        assert (page.rows, page.next_start) == ([], None)


@pytest.mark.parametrize("entries_max", [1, 2, 3, 16, 17, 59, 1000])
def test_pages_of_any_size_add_up_to_the_whole(replica: Replica, entries_max: int) -> None:
    found: list[bytes] = []
    start: bytes | None = b""
    while start is not None:
        page = replica.machine.scan(start, NO_END, entries_max, NO_LIMIT)
        assert len(page.rows) == entries_max or page.next_start is None
        found += keys_of(page)
        start = page.next_start and found[-1] + b"\x00"
    assert found == EXPECTED


def test_a_page_stays_within_its_byte_limit_but_has_at_least_one_row() -> None:
    replica = Replica()
    replica.write(put(b"a", b"v" * 49), put(b"b", b"v" * 49), put(b"c", b"v" * 500), put(b"d", b""))
    for flushed in (False, True):
        if flushed:
            replica.flush()
        replica.machine.scan(b"", NO_END, 1, NO_LIMIT)
        scan = replica.machine.scan
        assert keys_of(scan(b"", NO_END, 100, 100)) == [b"a", b"b"]
        assert keys_of(scan(b"", NO_END, 100, 99)) == [b"a"]
        page = scan(b"c", NO_END, 100, 100)
        assert (page.rows, page.next_start) == ([(b"c", Stored(3, b"v" * 500))], b"d")
        assert keys_of(scan(b"", NO_END, 100, 602)) == [b"a", b"b", b"c", b"d"]


def test_a_page_reads_one_row_more_than_it_needs() -> None:
    replica = Replica()
    replica.write(*(put(b"%02d" % number) for number in range(50)))
    replica.flush()
    for count in (1, 10):
        replica.store.reads = 0
        assert len(replica.machine.scan(b"", NO_END, count, NO_LIMIT).rows) == count
        assert replica.store.reads == count + 1


JOBS = 500


@pytest.mark.parametrize("flushed", [False, True])
def test_a_page_ends_after_skipping_too_many_deleted_keys(flushed: bool) -> None:
    replica = Replica()
    jobs = [b"job%04d" % number for number in range(JOBS)]
    replica.write(*map(put, jobs), put(b"z"))
    replica.flush()
    replica.write(*map(delete, jobs), sequence=1)
    if flushed:
        replica.store.keeps_deletions = True
        replica.flush()
    replica.machine.scan(b"", NO_END, 1, NO_LIMIT)  # Sorts the buffer, so that later pages do not.
    replica.store.reads = 0
    start, pages = b"", 0
    while not (page := replica.machine.scan(start, NO_END, 1, 20 * ROW_BYTES)).rows:
        assert page.next_start is not None
        assert page.next_start > start
        assert page.spent_bytes < 25 * ROW_BYTES
        start, pages = page.next_start, pages + 1
    assert keys_of(page) == [b"z"]
    assert replica.store.reads < JOBS + 3 * pages, "no row is looked at again, but for those at which pages end"
    assert pages < JOBS // 8


def test_a_skipped_value_counts_towards_the_page_budget_by_its_size() -> None:
    replica = Replica()
    keys = [b"%02d" % number for number in range(10)]
    replica.write(*(put(key, bytes(100_000)) for key in keys))
    replica.flush()
    replica.write(*map(delete, keys), sequence=1)
    page = replica.machine.scan(b"", NO_END, 1, 250_000)
    assert (page.rows, page.next_start) == ([], b"03")


keys = st.binary(min_size=1, max_size=2).map(lambda key: key.translate(bytes(65 + byte % 4 for byte in range(256))))
values = st.one_of(st.none(), st.binary(max_size=6).map(lambda value: Stored(1, value)))
layer_changes = st.dictionaries(keys, values, max_size=20)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(
    stored=st.dictionaries(keys, st.binary(max_size=6).map(lambda value: Stored(2, value)), max_size=30),
    changes=st.lists(layer_changes, max_size=2),
    start=st.one_of(st.just(b""), keys),
    end=st.one_of(st.just(b""), keys),
    entries_max=st.integers(1, 12),
    bytes_max=st.integers(1, 40),
)
@pytest.mark.heavy
def test_paged_scans_match_a_full_merge_of_all_layers(
    stored: dict[bytes, Stored],
    changes: list[dict[bytes, Stored | None]],
    start: bytes,
    end: bytes,
    entries_max: int,
    bytes_max: int,
) -> None:
    def stored_rows(low: bytes) -> RowIterator:
        for key in sorted(stored):
            if low <= key and (not end or key < end):
                yield key, encode_record(key, stored[key])

    layers = []
    merged: dict[bytes, Stored | None] = dict(stored)
    for change in changes:
        layers.append(Layer())
        layers[-1].install(
            {key: None if stored is None else encode_record(key, stored) for key, stored in change.items()}
        )
        merged.update(change)
    live = [
        (key, merged_value)
        for key, merged_value in sorted(merged.items(), key=lambda item: item[0])
        if merged_value is not None and start <= key and (not end or key < end)
    ]
    for layer in layers:
        layer.sort_keys(100)
    found = []
    cursor: bytes | None = start
    while cursor is not None:
        changed = [scan for layer in reversed(layers) for scan in layer.scans(cursor, end)]
        page = read_page(changed, stored_rows(cursor), entries_max, bytes_max)
        sizes = [len(key) + len(value.value) for key, value in page.rows]
        assert len(sizes) <= entries_max
        assert len(sizes) == 1 or sum(sizes) <= bytes_max
        assert page.next_start is None or page.next_start > cursor or not cursor
        assert page.next_start is None or not page.rows or page.next_start > page.rows[-1][0]
        found += page.rows
        cursor = page.next_start
    assert found == live
