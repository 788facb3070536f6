"""A console that escapes control characters, and tables that never truncate a cell, even on a narrow terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any, Final

from rich import box
from rich.console import Console, ConsoleOptions, RenderableType
from rich.measure import Measurement
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from shardraft.cli.common.escaping import EscapingStream, escape_controls

WIDTH_MAX: Final = 100_000
"""A width that exceeds any table. It is used for output to pipes, and to measure a table's natural width."""


class SafeConsole(Console):
    """A rich console that escapes control characters in text, but still emits its own colours and cursor movements."""

    def __init__(self, *, stderr: bool = False, **options: Any) -> None:
        stream: Any = sys.stderr if stderr else sys.stdout
        self._escapes = isinstance(stream, EscapingStream)
        super().__init__(file=stream.unescaped if self._escapes else None, stderr=stderr, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            is_text = self._escapes and not segment.control
            yield Segment(escape_controls(segment.text), segment.style) if is_text else segment


def print_table(console: Console, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table.

    If the terminal is too narrow, the columns move closer together. If that is not enough, the remaining columns
    continue in further tables, each of which repeats the first column. Output to a pipe or file has each row on one
    line.
    """
    width = console.width if console.is_terminal else WIDTH_MAX
    whole = _table(columns, rows, range(len(columns)))
    for padding in ((0, 1, 0, 1), (0, 1, 0, 0)):
        whole.padding = padding
        if _width(console, whole) <= width:
            _print_untruncated(console, whole)
            return
    shown: list[int] = []
    for number in range(1, len(columns)):
        if shown and _width(console, _table(columns, rows, [0, *shown, number])) > width:
            _print_untruncated(console, _table(columns, rows, [0, *shown]))
            shown = []
        shown.append(number)
    _print_untruncated(console, _table(columns, rows, [0, *shown]))


def table_lines(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return a table without a header as one line for each row. Its cells are aligned left, and have no line breaks."""
    table = Table.grid(padding=(0, 2))
    for row in rows:
        table.add_row(*map(Text, row))
    lines = Console(width=WIDTH_MAX).render_lines(table, pad=False)
    return ["".join(segment.text for segment in line).rstrip() for line in lines][: len(rows)]


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]], shown: Sequence[int]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for number in shown:
        table.add_column(columns[number], justify="right", no_wrap=True)
    for row in rows:
        table.add_row(*(row[number] for number in shown))
    return table


def _print_untruncated(console: Console, table: Table) -> None:
    """Print ``table`` with the console temporarily widened to fit it, because rich would otherwise truncate numbers."""
    before = console.width
    console.width = max(before, _width(console, table))
    console.print(table)
    console.width = before


def _width(console: Console, table: Table) -> int:
    return Measurement.get(console, console.options.update(width=WIDTH_MAX), table).maximum
