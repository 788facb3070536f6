"""The benchmark of size marks the rows whose disk reads contradict their names."""

import pytest

from bench.size import CACHED_READ_BYTES_MAX, UNCACHED_GET_BYTES_MIN, Cost, cache_warning, summary


@pytest.mark.parametrize(
    ("name", "expected"), [("get, cached", [False, True]), ("voter, uncached", [True, False]), ("load", [False, False])]
)
def test_a_row_is_invalid_if_the_page_cache_was_not_as_intended(name, expected):
    assert ["INVALID" in cache_warning(name, CACHED_READ_BYTES_MAX + more) for more in (0, 1)] == expected


def test_a_few_disk_reads_do_not_make_gets_uncached():
    assert cache_warning("get, uncached", UNCACHED_GET_BYTES_MIN - 1)
    assert not cache_warning("get, uncached", UNCACHED_GET_BYTES_MIN)


def test_the_summary_omits_invalid_rounds():
    rounds = [(10, 1, 0, True), (10, 3, 0, True), (10, 500, 9_000, False), (20, 500, 9_000, False)]
    _, (row,) = summary([Cost("get, cached", *each) for each in rounds])
    assert list(map(str, row)) == ["2,000 single gets, cached", "2.0 (1.0 to 3.0)", "omitted", "0 (0 to 0)", "omitted"]
