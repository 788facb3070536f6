"""What commands draw: tables whose numbers are whole however narrow the terminal is, and progress bars."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from rich import box
from rich.console import Console, ConsoleOptions, RenderableType
from rich.measure import Measurement
from rich.segment import Segment
from rich.table import Table

from shardraft.cli.escaping import EscapingStream, escape_controls

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn

WIDTH_MAX: Final = 100_000
"""Wider than any table: what a pipe takes, and at which the width that a table needs is measured."""


class SafeConsole(Console):
    """Sends its own colours and cursor movements to the terminal, and escapes control characters in text."""

    def __init__(self, *, stderr: bool = False, **options: Any) -> None:
        stream: Any = sys.stderr if stderr else sys.stdout
        self._escapes = isinstance(stream, EscapingStream)
        super().__init__(file=stream.unescaped if self._escapes else None, stderr=stderr, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            is_text = self._escapes and not segment.control
            yield Segment(escape_controls(segment.text), segment.style) if is_text else segment


@contextmanager
def _bar(*columns: ProgressColumn) -> Iterator[Progress]:
    from rich.progress import Progress

    is_shared = sys.stdout is not None and sys.stdout.isatty()
    with Progress(*columns, console=SafeConsole(stderr=True), transient=True, redirect_stdout=is_shared) as bar:
        # To print above the bar, rich installs its own streams, which interpret escape sequences.
        before = sys.stdout, sys.stderr
        sys.stdout, sys.stderr = EscapingStream(sys.stdout) if is_shared else sys.stdout, EscapingStream(sys.stderr)
        try:
            yield bar
        finally:
            sys.stdout, sys.stderr = before


def print_table(console: Console, columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print rows below their columns. On a terminal that is too narrow, the table goes on below with the first column.

    What is no terminal, as a pipe, gets every row on one line.
    """
    width = console.width if console.is_terminal else WIDTH_MAX
    shown: list[int] = []
    for number in range(1, len(columns)):
        if shown and _width(console, _table(columns, rows, [0, *shown, number])) > width:
            _print_whole(console, _table(columns, rows, [0, *shown]))
            shown = []
        shown.append(number)
    _print_whole(console, _table(columns, rows, [0, *shown]))


def _table(columns: Sequence[str], rows: Sequence[Sequence[str]], shown: Sequence[int]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    for number in shown:
        table.add_column(columns[number], justify="right", no_wrap=True)
    for row in rows:
        table.add_row(*(row[number] for number in shown))
    return table


def _print_whole(console: Console, table: Table) -> None:
    """Rich cuts numbers short in what is wider than the console."""
    before = console.width
    console.width = max(before, _width(console, table))
    console.print(table)
    console.width = before


def _width(console: Console, table: Table) -> int:
    return Measurement.get(console, console.options.update(width=WIDTH_MAX), table).maximum


@contextmanager
def progress(what: str, bytes_total: int | None) -> Iterator[Callable[[int], None]]:
    """A bar on standard error while the body runs; it is given the call that says how many bytes went by.

    Where standard error is no terminal nothing is drawn.
    """
    if not sys.stderr.isatty():
        yield lambda _bytes: None
        return
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeElapsedColumn, TransferSpeedColumn

    columns = (TextColumn(what), BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeElapsedColumn())
    with _bar(*columns) as bar:
        task = bar.add_task(what, total=bytes_total)
        yield lambda count: bar.advance(task, count)


@contextmanager
def portion(what: str) -> Iterator[Callable[[float], None]]:
    """A bar on standard error while the body runs; it is given the call that says which part is done, 0 to 1.

    Where standard error is no terminal nothing is drawn.
    """
    if not sys.stderr.isatty():
        yield lambda _done: None
        return
    from rich.progress import BarColumn, TaskProgressColumn, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeElapsedColumn())
    with _bar(*columns) as bar:
        task = bar.add_task(what, total=1.0)
        yield lambda done: bar.update(task, completed=done)


@contextmanager
def counting(what: str) -> Iterator[Callable[[int, str], None]]:
    """A spinner on standard error while the body runs; it is given the call that says how many of ``what``, and more.

    Where standard error is no terminal nothing is drawn.
    """
    if not sys.stderr.isatty():
        yield lambda _count, _more: None
        return
    from rich.progress import SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with _bar(*columns) as bar:
        task = bar.add_task(what, total=None)
        yield lambda count, more: bar.update(task, description=f"{count} {what}, {more}")
