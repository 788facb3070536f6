"""Progress bars and progress lines on standard error.

Importing rich slows a command's start, so it is imported only to draw on a terminal.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from shardraft.cli.common.escaping import EscapingStream
from shardraft.reporting import size_in_words

if TYPE_CHECKING:
    from rich.progress import Progress, ProgressColumn

PROGRESS_LINE_SECONDS: Final = 10.0
"""The time between two lines of ``logged_progress``."""


def print_progress(line: str) -> None:
    with suppress(OSError):  # A closed pipe or terminal must not interrupt the work.
        print(line, file=sys.stderr, flush=True)


@contextmanager
def _bar(*columns: ProgressColumn) -> Iterator[Progress]:
    from rich.progress import Progress

    from shardraft.cli.common.terminal import SafeConsole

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
            print_progress(f"{what}: {size_in_words(done_bytes)}{total}")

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
