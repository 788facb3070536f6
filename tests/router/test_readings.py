"""The results of reads."""

import pytest

from shardraft_router import Reading


@pytest.mark.parametrize(
    ("value", "ttl_ms", "shown"),
    [(b"v", 1500, "1.5"), (b"v", 0, "None"), (None, None, "None"), (b"v", None, "<unknown>")],
)
def test_the_repr_of_a_reading_has_the_ttl_in_seconds(value, ttl_ms, shown):
    assert repr(Reading(value, 3, 4, 0.5, "host:1", 1, ttl_ms)) == (
        f"Reading(value={value}, revision=3, applied_index=4, age_seconds=0.5, served_by='host:1', tier=1, "
        f"ttl_seconds={shown})"
    )
