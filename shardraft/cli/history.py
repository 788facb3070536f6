"""``shardraft history``: print the earlier values of keys from an archive."""

from __future__ import annotations

import base64
import sys
import time
from pathlib import Path

import attrs
import click

from shardraft.archive.replay import KeyVersion
from shardraft.archiving.history import History
from shardraft.bulk.records import fields_of
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import bytes_of, json_flag
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.replaying import gap_in_words, open_timeline, refusal, warn_of_clock, warn_of_problems
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.times import format_time, format_uncertainty, parse_period
from shardraft.cli.data import base64_option
from shardraft.reporting import EXIT_REFUSED, shown
from shardraft.types import INTEGER_MAX


@click.command("history")
@click.argument("key", required=False)
@single_option("--prefix", metavar="PREFIX", help="Show all keys that begin with PREFIX, instead of one KEY.")
@single_option(
    "--from",
    "directory",
    type=UserPath(path_type=Path),
    metavar="DIR",
    help="The directory that shardraft archive writes.",
)
@single_option("--since", metavar="TIME", help="Begin at this time.  [default: the oldest base]")
@single_option("--until", metavar="TIME", help="End at this time.  [default: latest]")
@base64_option
@json_flag("Print one exact record a line, with the uncertainty of its time.")
def history_command(
    key: str | None,
    prefix: str | None,
    directory: Path | None,
    since: str | None,
    until: str | None,
    is_base64: bool,
    as_json: bool,
) -> int:
    """Print the earlier values of KEY from an archive: "TIME<tab>REVISION<tab>EVENT<tab>KEY<tab>VALUE".

    \b
    shardraft history config/mode --from archive
    shardraft history --prefix config/ --from archive --since 2h

    The history begins with the value in the base, or at --since: its EVENT is "initial" or "absent". Each "put",
    "delete" and "expire" follows. After a gap in the archive, the history begins again. It needs no cluster.

    TIME is ISO 8601 (local unless it has a zone), a duration ago such as 10m, or latest. Giving a printed time to --at
    of revert or backup includes that change, and --before excludes it.

    Shards that lack entries are named, and the others are shown. The exit code is then 1, as it is after any gap or if
    files of the archive are missing or damaged. It is 2 if the archive covers none of the requested times.
    """
    if (key is None) == (prefix is None) or key == "":
        raise click.UsageError("give either a KEY or --prefix")
    if directory is None:
        raise click.UsageError("only an archive has earlier values: give its directory with --from")
    selected = bytes_of(key or prefix or "", is_base64=is_base64)
    now_us = time.time_ns() // 1000
    since_us, until_us = parse_period(since, until, now_us)
    clean_up_on_signals()
    timeline, printer = open_timeline(directory), _Printer(is_base64, as_json)
    history = History(timeline, selected, is_prefix=key is None)
    since_us = (history.end_us or now_us) if since_us is None else since_us
    named_gaps = 0
    for stretch in history.stretches(since_us, INTEGER_MAX if until_us is None else until_us):
        named_gaps = _warn_of_gaps(history, named_gaps)
        _note(f"history from {format_time(stretch.since_us)} to {format_time(stretch.until_us)}")
        warn_of_clock(stretch.chain)
        printer.clock_error_us = stretch.chain.trust.error_us
        for version in stretch.initial_versions():
            printer.show(version)
        stretch.report_changes(printer.show)
    _warn_of_gaps(history, named_gaps)
    warn_of_problems(timeline)
    if history.period is None:
        start = "" if since is None else f" since {format_time(since_us)}"
        raise refusal(timeline, f"any time{start}" + ("" if until_us is None else f" until {format_time(until_us)}"))
    _note(f"uncertainty by the archiver's clock: times may be late by {format_uncertainty(printer.uncertainty_us)}")
    return EXIT_REFUSED if timeline.problems or history.gaps else 0


def _warn_of_gaps(history: History, named_gaps: int) -> int:
    """Name the gaps after the first ``named_gaps``, and return the number of all."""
    for gap in history.gaps[named_gaps:]:
        _note(f"warning: {gap_in_words(gap)}")
    return len(history.gaps)


def _note(text: str) -> None:
    print(end="", flush=True)  # This keeps the order if both streams go to one file.
    print(text, file=sys.stderr, flush=True)


@attrs.define(slots=True)
class _Printer:
    is_base64: bool
    as_json: bool
    uncertainty_us: int = 0
    """The largest uncertainty of a printed time."""
    clock_error_us: int = 0
    """What a later jump of the archiver's clock adds to the uncertainty of the next versions."""

    def show(self, version: KeyVersion) -> None:
        uncertainty_us = version.uncertainty_us + self.clock_error_us
        self.uncertainty_us = max(self.uncertainty_us, uncertainty_us)
        fields = {"time": format_time(version.date_us), "revision": version.revision, "event": version.event}
        if self.as_json:
            uncertainty = {"uncertainty_seconds": uncertainty_us / 1e6}
            print_json({**fields, **fields_of(version.key, version.value), **uncertainty})
        else:
            cells = [version.key] if version.value is None else [version.key, version.value]
            texts = [base64.b64encode(cell).decode() if self.is_base64 else shown(cell) for cell in cells]
            print(*fields.values(), *texts, sep="\t")
