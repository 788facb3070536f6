"""The TIME of ``--at``, ``--since`` and ``--until``."""

import time

import click
import pytest

from shardraft.cli.common.times import format_time, parse_time

NOW_US = 1_767_225_600_000_000


@pytest.fixture(autouse=True)
def central_european_time():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "understood"),
    [
        ("2026-03-01T14:30:00Z", "2026-03-01T15:30:00.000000+01:00"),
        ("2026-03-01 14:30:00 UTC", "2026-03-01T15:30:00.000000+01:00"),
        ("20260301t143000z", "2026-03-01T15:30:00.000000+01:00"),
        ("2026-03-01 14:30:00,25 -0500", "2026-03-01T20:30:00.250000+01:00"),
        (" 2026-07-01 14:30\r\n", "2026-07-01T14:30:00.000000+02:00"),
        ("2026-10-25T02:30:00.000001+01:00", "2026-10-25T02:30:00.000001+01:00"),
        ("2026-07-01 14:00-05:00", "2026-07-01T21:00:00.000000+02:00"),
        ("2026-07-01T09:00:00-10:00", "2026-07-01T21:00:00.000000+02:00"),
        ("2026-07-01 09:00 -1000", "2026-07-01T21:00:00.000000+02:00"),
        ("2026-07-01T02:00-04:00", "2026-07-01T08:00:00.000000+02:00"),
        ("10m", "2026-01-01T00:50:00.000000+01:00"),
        ("1h30m ago", "2025-12-31T23:30:00.000000+01:00"),
    ],
)
def test_a_time_is_printed_with_its_zone_and_reads_back_exactly(text, understood):
    assert format_time(parse_time(text, NOW_US)) == understood
    assert parse_time(understood, 0) == parse_time(text, NOW_US)


@pytest.mark.parametrize("text", ["2026-10-25T02:30", "2026-03-29T02:30", "2026-03-01", "20260301", "14:30"])
def test_an_ambiguous_time_is_refused(text):
    with pytest.raises(click.UsageError, match="is ambiguous"):
        parse_time(text, NOW_US)


@pytest.mark.parametrize(
    "text",
    ["", "10", "1M", "9999999999d", "03/01/2026 14:30", "2026-02-30T10:00", "2026-03-01+02:00", "9999-12-31T23:59Z"],
)
def test_other_text_is_refused(text):
    with pytest.raises(click.UsageError, match="is not a time"):
        parse_time(text, NOW_US)


@pytest.mark.parametrize(
    "times", ["14:00-15:00", "09:00-10:00", "09-10", "14:00 - 15:00", "14:00 -15:00", "14:00:00-15:00", "23:30-00:30"]
)
def test_a_range_is_not_read_as_a_zone(times):
    with pytest.raises(click.UsageError, match="reads as a range"):
        parse_time(f"2026-07-01 {times}", NOW_US)
