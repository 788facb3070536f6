"""The benchmark of size marks the rows whose disk reads contradict their names."""

import pytest

from bench.size import CACHED_READ_BYTES_MAX, cache_warning


@pytest.mark.parametrize(
    ("name", "expected"), [("get, cached", [False, True]), ("voter, uncached", [True, False]), ("load", [False, False])]
)
def test_a_row_is_invalid_if_the_page_cache_was_not_as_intended(name, expected):
    assert ["INVALID" in cache_warning(name, CACHED_READ_BYTES_MAX + more) for more in (0, 1)] == expected
