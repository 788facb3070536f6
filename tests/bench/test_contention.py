"""The contention workloads detect wrong results."""

from types import SimpleNamespace

import anyio
import pytest

from bench.harness.load import run_load
from bench.harness.rows import Kind, Row
from bench.harness.workers import count_wrong, list_call, listed_entries


def test_overlapping_holders_and_decreasing_fencing_numbers_are_detected():
    assert count_wrong("lock", [(30, 40, 9), (10, 20, 7)]) == 0
    assert count_wrong("lock", [(15, 40, 9), (10, 20, 7)]) == 1
    assert count_wrong("lock", [(30, 40, 5), (10, 20, 7)]) == 1


def test_a_lost_or_repeated_increment_is_detected():
    assert count_wrong("counter", [2, 3, 1]) == 0
    assert count_wrong("counter", [1, 2, 2]) == count_wrong("counter", [1, 2, 4]) == 1


@pytest.mark.parametrize("mix", ["list", "first-keys", "page"])
def test_a_list_with_a_missing_key_is_detected(mix):
    row = Row(key=mix, kind=Kind.WORKERS, mix=mix, records=30, batch=10)

    def results(entries):
        def scan(start, end, limit):
            return [entry for entry in entries if start <= entry[0] < end][:limit]

        return [list_call(SimpleNamespace(scan=scan), row)(number) for number in range(4)]

    entries = listed_entries(row)
    assert all(results(entries))
    assert not all(results(entries[:5] + entries[6:]))


def test_every_contender_makes_a_call_even_if_it_starts_after_the_deadline():
    async def call():
        return 1

    assert anyio.run(run_load, call, 50, 0).operations == 50
