"""Tables never truncate numbers, on a narrow terminal or in a pipe."""

from __future__ import annotations

from io import StringIO

import pytest
from rich.console import Console

from shardraft.cli.common.terminal import print_table

COLUMNS = ("shard", "leader", "commit", "applied", "revision", "behind")
NUMBERS = [f"{10**15 + number:,}" for number in range(4)]
ROWS = [("1", "2", *NUMBERS), ("2", "3", *reversed(NUMBERS))]


def printed(*, is_terminal: bool) -> list[str]:
    output = StringIO()
    print_table(Console(file=output, width=80, force_terminal=is_terminal, color_system=None), COLUMNS, ROWS)
    return output.getvalue().splitlines()


def test_a_narrow_terminal_gets_the_rest_of_the_columns_below() -> None:
    lines = printed(is_terminal=True)
    assert max(map(len, lines)) <= 80
    words = [line.split() for line in lines]
    assert ["1", "2", *NUMBERS[:2]] in words
    assert ["1", *NUMBERS[2:]] in words
    assert [line[0] for line in words if "behind" in line or "leader" in line] == ["shard", "shard"]


@pytest.mark.slow
def test_a_pipe_gets_each_row_on_one_line() -> None:
    words = [line.split() for line in printed(is_terminal=False)]
    assert [line for line in words if line[:1] in (["1"], ["2"])] == [list(row) for row in ROWS]


@pytest.mark.parametrize("is_terminal", [True, False])
def test_lines_are_not_padded_beyond_their_content(is_terminal: bool) -> None:
    assert all(len(line) < 130 for line in printed(is_terminal=is_terminal))


def test_a_table_that_is_slightly_too_wide_stays_in_one_piece() -> None:
    columns = ["shard", "leader", "voters", "term", "commit", "applied", "revision", "log", "behind"]
    row = ["1", "2", "1 2 3", "2", "1,000", "1,000", "1,000", "100.5 KiB", "1: unknown"]
    print_table(Console(file=(output := StringIO()), width=80, force_terminal=True, color_system=None), columns, [row])
    assert columns in [line.split() for line in output.getvalue().splitlines()]
