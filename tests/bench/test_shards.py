"""The rows and goals of ``make bench-shards``."""

import argparse

import pytest

from bench.shards import ROWS, Result, goals_of, rows_of, summary_row


def test_rows_are_parsed_and_invalid_ones_refused():
    assert ",".join(map(str, rows_of(ROWS))) == ROWS
    for text in ("", "0", "1025", "8-split"):
        with pytest.raises(argparse.ArgumentTypeError, match="1 to 1024 shards"):
            rows_of(text)


def test_a_summary_has_the_range_of_the_rounds_and_all_their_elections():
    rounds = [Result("8", 1, cpu, 1, 50, 9, 9, elections) for cpu, elections in ((300, 0), (100, 1), (110, 0))]
    assert list(map(str, summary_row(rounds))) == ["8", "110 (100 to 300)", "50 (50 to 50)", "9 (9 to 9)", "1"]


@pytest.mark.parametrize(
    ("row", "changes", "missed"),
    [
        ("8", {}, 0),
        ("8-grown", {"cpu_us_per_call": 121}, 1),
        ("256", {"memory_mib": 201}, 1),
        ("1024", {"turn_cpu_ms": 100, "elections": 1}, 2),
    ],
)
def test_each_goal_can_be_missed(row, changes, missed):
    results = [Result(name, 1, 100, 1, 100, 99, 99, 0) for name in ROWS.split(",")]
    goals = goals_of([each._replace(**changes) if each.row == row else each for each in results])
    assert (len(goals), list(goals.values()).count(False)) == (6, missed)
