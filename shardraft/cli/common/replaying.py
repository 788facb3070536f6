"""Reads an archive for the commands: the times of ``backup`` and ``revert``, and ``archive --check``."""

from __future__ import annotations

import sys
import time
from itertools import zip_longest
from pathlib import Path

import click

from shardraft.archive.eras import AGREEMENT_US_MAX, STEP_US_MAX
from shardraft.archiving.replay import Overrun, check_chain, write_backup
from shardraft.archiving.timeline import Chain, Gap, Timeline, shards_in_words
from shardraft.cli.common.output import print_json
from shardraft.cli.common.progress import logged_progress
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.times import format_time, format_uncertainty, parse_time
from shardraft.errors import InvalidArgument, StorageError
from shardraft.reporting import EXIT_REFUSED, counted, duration_in_words
from shardraft.storage.backup_file import Backup, BackupFile

at_option = single_option(
    "--at",
    "time_text",
    metavar="TIME",
    help="The time to read from the archive: ISO 8601 (local unless it has a zone), a duration ago such as 10m, "
    "or latest.",
)
before_option = single_option(
    "--before", metavar="TIME", help="Like --at, but exclude the changes that history prints with this time."
)


def chosen_time(at: str | None, before: str | None) -> str | None:
    """Return the TIME of ``--at`` or ``--before``."""
    if at is not None and before is not None:
        raise click.UsageError("give either --at or --before")
    return before if at is None else at


def open_timeline(directory: Path) -> Timeline:
    try:
        timeline = Timeline(directory, logged_progress)
    except OSError as error:
        raise InvalidArgument(f"{directory} cannot be read ({error.strerror}): give an archive's directory") from error
    if not timeline.chains and not timeline.unusable:
        raise InvalidArgument(f"{directory} has no base: give a directory that shardraft archive has written")
    return timeline


def warn_of_problems(timeline: Timeline) -> None:
    for problem in timeline.problems:
        print(f"warning: {problem}", file=sys.stderr)


def warn_of_clock(chain: Chain) -> None:
    if chain.trust.error_us > STEP_US_MAX:
        print(f"warning: {_clock_error_in_words(chain)}", file=sys.stderr)


def _clock_error_in_words(chain: Chain) -> str:
    return (
        f"the times from {format_time(chain.start_us)} to {format_time(chain.reach_us)} may be early or late by "
        f"{duration_in_words(chain.trust.error_us // 1000)}, because the archiver's clock was set later"
    )


def gap_in_words(gap: Gap) -> str:
    where = f" in {shards_in_words(gap.shards)}" if gap.shards else ""
    cause = ", because the archiver's clock jumped" if gap.is_jump else ""
    return f"the archive has a gap from {format_time(gap.after_us)} to {format_time(gap.before_us)}{where}{cause}"


def gap_fields(gap: Gap) -> dict[str, object]:
    return {"start": format_time(gap.after_us), "end": format_time(gap.before_us), "shards": gap.shards or None}


def refusal(timeline: Timeline, wanted: str) -> InvalidArgument:
    """Return the error for a time that the archive does not cover."""
    periods = ", and ".join(map(_format_period, timeline.periods))
    return InvalidArgument(
        f"{timeline.directory} does not cover {wanted}: "
        + (f"it can restore {periods}" if periods else _without_periods(timeline))
    )


def replayed_backup(
    directory: Path, time_text: str, file: BackupFile, *, is_before: bool = False, overwrites: bool = False
) -> Backup:
    """Write the archive's state at a TIME to ``file``, and print the time and its uncertainty on standard error.

    With ``is_before``, the state has no change that is dated TIME or later. If the caller ``overwrites`` keys with
    the state, a time whose clock was corrected later is refused.
    """
    at_us = parse_time(time_text, time.time_ns() // 1000)
    timeline = open_timeline(directory)
    is_latest = at_us is None
    if at_us is None and (chain := timeline.verified_chain(None)) is not None:
        at_us = chain.end_us
    if at_us is not None and is_before:
        at_us -= 1
    chain = None if at_us is None else timeline.verified_chain(at_us)
    warn_of_problems(timeline)
    while True:
        if at_us is None or chain is None:
            raise refusal(timeline, "any time" if at_us is None else format_time(at_us))
        if overwrites and chain.trust.error_us > AGREEMENT_US_MAX:
            raise InvalidArgument(
                f"the archiver's clock was set after {format_time(at_us)}, so that time may be wrong by "
                f"{duration_in_words(chain.trust.error_us // 1000)}: write its state with shardraft backup --from, "
                "check it, and revert from that backup"
            )
        print(f"replaying {directory} to {format_time(at_us)}", file=sys.stderr, flush=True)
        try:
            backup, uncertainty_us, overrun_us = write_backup(
                timeline, chain, at_us, file, allows_overrun=not is_before
            )
            break
        except Overrun as overrun:
            print(
                "a transaction or a split ties that time to later changes, so an earlier one is used", file=sys.stderr
            )
            at_us, chain = overrun.safe_us, timeline.verified_chain(overrun.safe_us)
    warn_of_clock(chain)
    meaning = (
        "writes from that long before the time may be missing" if uncertainty_us else "no earlier write is missing"
    )
    print(f"uncertainty by the archiver's clock: {format_uncertainty(uncertainty_us)} ({meaning})", file=sys.stderr)
    if overrun_us <= at_us and not is_latest:
        print(
            "warning: the result includes changes that history dates after this time, because a transaction or a split "
            f"with an earlier date requires them; --at {format_time(overrun_us - 1)} excludes them",
            file=sys.stderr,
        )
    return backup


def check_archive(directory: Path, *, as_json: bool = False) -> int:
    """Verify and replay a whole archive, print its restorable periods and its problems, and return the exit code."""
    timeline = open_timeline(directory)
    timeline.verify_all()
    chains, periods, problems, compared = timeline.chains, timeline.periods, timeline.problems, 0
    for chain, following in zip_longest(chains, chains[1:]):
        try:
            compared += check_chain(timeline, chain, following)
        except StorageError as error:
            problems.append(str(error))
    uncertain = [chain for chain in chains if chain.covers(chain.end_us) and chain.trust.error_us > STEP_US_MAX]
    if not periods:
        problems.append(f"no time can be restored: {_without_periods(timeline)}")
    if as_json:
        listed = [{"start": format_time(start_us), "end": format_time(end_us)} for start_us, end_us in periods]
        gaps = [gap_fields(gap) | {"clock_jumped": gap.is_jump} for gap in timeline.gaps]
        errors = [
            {"start": format_time(each.start_us), "end": format_time(each.end_us)}
            | {"clock_error_seconds": each.trust.error_us / 1e6}
            for each in uncertain
        ]
        counts = {"bases": len(chains), "bases_reproduced": compared}
        print_json({"periods": listed, "gaps": gaps, "uncertain": errors, **counts, "problems": problems})
    else:
        verdict = f"has {counted(len(problems), 'problem')}" if problems else "is intact"
        print(f"{directory} {verdict}: {counted(len(chains), 'base')}, {compared} reproduced from the previous base")
        restorable = [f"restorable {_format_period(period)}" for period in periods]
        print(
            *restorable, *map(gap_in_words, timeline.gaps), *map(_clock_error_in_words, uncertain), *problems, sep="\n"
        )
    return EXIT_REFUSED if problems else 0


def _format_period(period: tuple[int, int]) -> str:
    return f"from {format_time(period[0])} to {format_time(period[1])}"


def _without_periods(timeline: Timeline) -> str:
    if not timeline.chains:
        return "it has no intact base"
    return "no segment continues a base, but its .backup files are ordinary backups"
