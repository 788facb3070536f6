"""When a time slice reads its clock and ends, and how a scan that finds nothing stops."""

from itertools import count

import pytest

from shardraft.kv.scan import read_page, skip_scan, skip_scan_back
from shardraft.kv.time_slice import LONG_READ_BYTES, TIME_SLICE_US, UNTIMED_READS_MAX, TimeSlice
from shardraft.shards.keyspace import prefix_range


def test_cached_reads_rarely_read_the_clock():
    clock = count()
    time_slice = TimeSlice(clock.__next__)
    assert all(time_slice.count_read() for _ in range(100 * UNTIMED_READS_MAX))
    assert next(clock) == 104


def test_every_read_is_timed_on_request_until_the_slice_ends():
    clock = count()
    time_slice = TimeSlice(clock.__next__)
    time_slice.time_every_read()
    for _ in range(2):
        assert all(time_slice.count_read() for _ in range(32))
        time_slice.begin()
    assert next(clock) == 32 + 6


def test_each_slice_allows_one_read_however_slow():
    time_slice = TimeSlice(count(step=TIME_SLICE_US).__next__)
    for _ in range(2):
        assert [time_slice.count_read() for _ in range(3)] == [True, False, False]
        time_slice.begin()


@pytest.mark.parametrize(("value_bytes", "has_time"), [(LONG_READ_BYTES, True), (LONG_READ_BYTES + 1, False)])
def test_the_clock_is_read_after_a_large_value(value_bytes, has_time):
    now_us = 0
    time_slice = TimeSlice(lambda: now_us)
    for _ in range(UNTIMED_READS_MAX):
        time_slice.count_read()
    now_us = TIME_SLICE_US
    time_slice.count_bytes(value_bytes)
    assert time_slice.count_read() is has_time


@pytest.mark.parametrize("prefix", [b"a", b"z"])
def test_a_scan_that_skips_every_slot_stops_without_revealing_a_key(prefix):
    rows = [(bytes([0, slot]) + b"secret", b"record") for slot in range(100)]
    time_slice, within = TimeSlice(count(step=TIME_SLICE_US).__next__), prefix_range(prefix)
    stored = skip_scan(lambda start: (row for row in rows if row[0] >= start), b"", within)
    position = read_page([], stored, 10, 1 << 20, False, time_slice, within).next_start
    assert b"" < position < rows[3][0]
    assert b"secret" not in position
    stored = skip_scan_back(lambda end: (row for row in rows[::-1] if row[0] < end), b"\1", within)
    assert rows[-3][0] < read_page([], stored, 10, 1 << 20, True, time_slice, within).next_start < rows[-1][0]
