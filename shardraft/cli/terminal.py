"""Progress bars, and tables that never truncate a cell, even on a narrow terminal."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from rich import box
from rich.console import Console, ConsoleOptions, RenderableType
from rich.measure import Measurement
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from shardraft.cli.escaping import EscapingStream, escape_controls
from shardraft.reporting import size_in_words

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn

WIDTH_MAX: Final = 100_000
"""A width that exceeds any table. It is used for output to pipes, and to measure a table's natural width."""
PROGRESS_LINE_SECONDS: Final = 10.0
"""The time between two lines of ``logged_progress``."""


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


@contextmanager
def _bar(*columns: ProgressColumn) -> Iterator[Progress]:
    from rich.progress import Progress

    is_shared = sys.stdout is not None and sys.stdout.isatty()
    with Progress(*columns, console=SafeConsole(stderr=True), transient=True, redirect_stdout=is_shared) as bar:
        # To print above the bar, rich replaces the standard streams with its own, which interpret escape sequences.
        # Wrap those streams too, so that control characters are still escaped.
        before = sys.stdout, sys.stderr
        sys.stdout, sys.stderr = EscapingStream(sys.stdout) if is_shared else sys.stdout, EscapingStream(sys.stderr)
        try:
            yield bar
        finally:
            sys.stdout, sys.stderr = before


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


@contextmanager
def progress(what: str, bytes_total: int | None) -> Iterator[Callable[[int], None]]:
    """Show a progress bar for bytes on standard error, and yield a function that advances it by a number of bytes.

    Nothing is drawn if standard error is not a terminal.
    """
    if not sys.stderr.isatty():
        yield lambda _bytes: None
        return
    from rich.progress import BarColumn, DownloadColumn, ProgressColumn, Task, TextColumn, TimeElapsedColumn

    class SpeedColumn(ProgressColumn):
        """Replaces rich's column for the speed, which has only decimal units."""

        def render(self, task: Task) -> str:
            return "" if task.speed is None else f"{size_in_words(round(task.speed))}/s"

    columns = (TextColumn(what), BarColumn(), DownloadColumn(binary_units=True), SpeedColumn(), TimeElapsedColumn())
    with _bar(*columns) as bar:
        task = bar.add_task(what, total=bytes_total)
        yield lambda count: bar.advance(task, count)


@contextmanager
def logged_progress(
    what: str, bytes_total: int | None, clock: Callable[[], float] = time.monotonic
) -> Iterator[Callable[[int], None]]:
    """Like ``progress``, but print a line at intervals if standard error is not a terminal, as under systemd."""
    done_bytes, printed_at = 0, clock()
    total = "" if bytes_total is None else f" of {size_in_words(bytes_total)}"

    def advance(count: int) -> None:
        nonlocal done_bytes, printed_at
        done_bytes += count
        if clock() - printed_at >= PROGRESS_LINE_SECONDS:
            printed_at = clock()
            print(f"{what}: {size_in_words(done_bytes)}{total}", file=sys.stderr, flush=True)

    with progress(what, bytes_total) as advance_bar:
        yield advance_bar if sys.stderr.isatty() else advance


@contextmanager
def fraction_progress(what: str) -> Iterator[Callable[[float], None]]:
    """Show a progress bar on standard error, and yield a function that sets the completed fraction, from 0 to 1.

    Nothing is drawn if standard error is not a terminal.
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
def spinner(what: str) -> Iterator[Callable[[int, str], None]]:
    """Show a spinner on standard error, and yield a function that sets its count of ``what`` and a detail text.

    Nothing is drawn if standard error is not a terminal.
    """
    if not sys.stderr.isatty():
        yield lambda _count, _more: None
        return
    from rich.progress import SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with _bar(*columns) as bar:
        task = bar.add_task(what, total=None)
        yield lambda count, more: bar.update(task, description=f"{count} {what}, {more}")
