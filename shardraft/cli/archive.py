"""``shardraft archive``: copy every committed change into a directory."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from shardraft.archiving.archiver import ArchiverOptions
from shardraft.archiving.obsolete import obsolete_in_copy
from shardraft.archiving.running import ArchiveRun, open_archiver
from shardraft.cli.backup import checked_backup
from shardraft.cli.common.durations import duration
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.replaying import check_archive
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import administrative_router, target_of, target_options
from shardraft.cli.common.times import format_time
from shardraft.errors import InvalidArgument
from shardraft.server.startup.systemd import send_notification

_KEEP_SECONDS_MAX: Final = 1e12
"""A longer ``--keep`` is cut to this, which is still for ever."""


@click.command("archive")
@click.argument("path", type=UserPath(file_okay=False, path_type=Path), metavar="DIR")
@click.option("--once", is_flag=True, help="Copy what the logs have now, and exit.")
@single_option(
    "--base",
    type=UserPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Begin a new archive with this earlier backup, and copy the changes since.",
)
@click.option(
    "--keep",
    "keep_seconds",
    type=duration,
    metavar="DURATION",
    help="How far back the archive must reach. DIR remembers this. Older files are deleted, but with --once only if "
    "this is given.  [default: what DIR remembers, or 7d for a new one]",
)
@click.option("--check", is_flag=True, help="Verify DIR and list the periods that it can restore. Needs no cluster.")
@click.option(
    "--obsolete",
    is_flag=True,
    help="Read the file names of a copy of DIR from standard input, and print those that the copy no longer needs.",
)
@json_option
@target_options
def archive_command(
    path: Path, once: bool, base: Path | None, keep_seconds: float | None, as_json: bool, **options: Any
) -> int:
    """Copy every committed change into DIR, so that keys or the whole cluster can return to any second.

    \b
    shardraft archive /var/lib/shardraft-archive
    shardraft archive rescue --once --base night.backup
    shardraft archive rescue --check

    The archiver takes a backup each day, and copies the new log entries each second until it is stopped. It resumes
    where it ended, as far as the hosts' logs still reach. A certificate needs the role admin.

    The commands history, revert and backup read an archive with --from DIR. An archive keeps deleted secrets.

    If you end a command that reads an archive with SIGKILL, delete the directories $TMPDIR/shardraft-*, in which it
    leaves values.

    While no key changes, the archiver writes one segment a minute. It verifies only the newest base and the later
    segments; --check verifies the older files too.
    """
    check, obsolete = options.pop("check"), options.pop("obsolete")
    if check and (once or base is not None):
        raise click.UsageError("--check only reads DIR, so it cannot be combined with --once or --base")
    if obsolete and (check or once or base is not None or keep_seconds is not None):
        raise click.UsageError("--obsolete cannot be combined with --check, --once, --base or --keep")
    if obsolete:
        return _print_obsolete(path, as_json=as_json)
    if check:
        clean_up_on_signals()
        return check_archive(path, as_json=as_json)
    if base is not None and not base.is_file():
        raise click.UsageError("--base must be a regular file")
    target = target_of(**options)
    keep_us = None if keep_seconds is None else int(min(keep_seconds, _KEEP_SECONDS_MAX) * 1e6)
    chosen = ArchiverOptions(keep_us, once, None if base is None else checked_backup(base))
    open_router = partial(administrative_router, target)
    with (
        open_archiver(path, target.endpoints, open_router, chosen, _log, _report_status) as archiver,
        _stopping_on_signals(archiver) as signals,
    ):
        end_us = archiver.run()
    if once and signals:
        raise KeyboardInterrupt
    end = None if end_us is None else format_time(end_us)
    line = f"{path} has the changes up to {end}" if end else f"{path} needs a base: run the archiver again"
    print_done(json_of({"directory": str(path), "archived": end}) if as_json else line)
    return 0


def _print_obsolete(path: Path, *, as_json: bool) -> int:
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("--obsolete reads a list of file names, but nothing is piped to standard input")
    names = (line.decode(errors="replace").strip() for line in sys.stdin.buffer)
    try:
        obsolete = obsolete_in_copy(path, names, lambda problem: _log(f"warning: {problem}"))
    except OSError as error:
        raise InvalidArgument(f"{path} cannot be read ({error.strerror}): give an archive's directory") from error
    for name in obsolete:
        print(json_of({"file": name}) if as_json else name)
    return 0


def _log(line: str) -> None:
    with suppress(OSError):  # Standard error may be on the full disk, or a terminal that has closed.
        print(line, file=sys.stderr, flush=True)


def _report_status(line: str) -> None:
    with suppress(OSError):  # The next round reports again.
        send_notification(f"STATUS={line}")


@contextmanager
def _stopping_on_signals(archiver: ArchiveRun) -> Iterator[list[int]]:
    """Let a signal end the archiver gracefully, and a second Ctrl-C at once. Yields the received signals."""
    received: list[int] = []

    def stop(number: int, frame: object) -> None:
        if received and number == signal.SIGINT:
            raise KeyboardInterrupt
        received.append(number)
        archiver.stop()

    is_main = threading.current_thread() is threading.main_thread()
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP) if is_main else ()
    former = {each: signal.signal(each, stop) for each in numbers if signal.getsignal(each) is not signal.SIG_IGN}
    try:
        yield received
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
