"""``shardraft revert --undelete``: reads the deleted keys from an archive, and describes them in the preview."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from shardraft.archive.schedule import IDLE_INTERVAL_US
from shardraft.archiving import dates
from shardraft.archiving.deletions import BURST_PAUSE_US_MAX, Burst, Deletions
from shardraft.archiving.history import History
from shardraft.bulk.records import fields_of
from shardraft.bulk.reverting import CREATE, Revert
from shardraft.cli.common.replaying import (
    gap_fields,
    gap_in_words,
    open_timeline,
    refusal,
    warn_of_clock,
    warn_of_problems,
)
from shardraft.cli.common.times import format_time, format_uncertainty, parse_period
from shardraft.reporting import counted, duration_in_words, shown
from shardraft.types import INTEGER_MAX

if TYPE_CHECKING:
    import sqlite3

BURSTS_SHOWN_MAX: Final = 20
"""The preview lists this many bursts of deletions, the largest ones. ``--json`` lists all."""
END_AGE_US_MAX: Final = 2 * IDLE_INTERVAL_US
"""The preview warns if the archive ends longer ago, because its archiver may have missed the accident."""


class Undeletion:
    """The keys that were deleted between the times of ``--since`` and ``--until``."""

    def __init__(
        self,
        directory: Path,
        database: sqlite3.Connection,
        selected: tuple[bytes, bool],
        times: tuple[str, str | None],
    ) -> None:
        if not directory.is_dir():
            raise click.UsageError(f"{directory} is not an archive's directory, and only an archive has deletions")
        key, is_prefix = selected
        since_us, until_us = parse_period(*times, dates.wall_us())
        timeline = open_timeline(directory)
        self.history = History(timeline, key, is_prefix=is_prefix)
        self.since_us = self.history.end_us if since_us is None else since_us
        until_us = INTEGER_MAX if until_us is None else until_us
        self._deletions = Deletions(self.history, database, self.since_us, until_us)
        self._bursts: list[Burst] = []
        warn_of_problems(timeline)
        if self.history.period is None or self.history.period[0] > until_us:
            self._warn_of_gaps()
            until = "" if until_us == INTEGER_MAX else f" until {format_time(until_us)}"
            raise refusal(timeline, f"any time since {format_time(self.since_us)}{until}")
        self.start_us, self.end_us = self.history.period
        self.until_us = min(until_us, self.end_us)
        newest = timeline.chains[-1].base
        self.cluster_id, self.founding_id = newest.cluster_id, newest.founding_id
        self.has_gaps = bool(self.history.gaps)
        self._period_in_words = f"from {format_time(self.since_us)} to {format_time(self.until_us)}"
        self.action_in_words = f"undoing the deletions {self._period_in_words}"
        self.exact_options = f"--since {format_time(self.since_us)} --until {format_time(self.until_us)}"
        for chain in timeline.chains:
            if chain.start_us <= self.until_us and chain.reach_us >= max(chain.start_us, self.since_us):
                warn_of_clock(chain)

    def load_into(self, revert: Revert) -> None:
        now_us = dates.wall_us()
        if not revert.load(self._deletions.items(now_us), now_us / 1e6):
            caveat = ", except perhaps in a gap" if self.has_gaps else ""
            _say(f"warning: no such key was deleted {self._period_in_words}{caveat}")

    def describe(self, revert: Revert) -> None:
        """Print when the keys that ``revert`` would create were deleted, and what the archive lacks."""
        self._bursts = self._deletions.bursts(revert.keys_to(CREATE))
        largest = sorted(self._bursts, key=lambda burst: -burst.keys)[:BURSTS_SHOWN_MAX]
        for burst in sorted(largest, key=lambda burst: burst.first_us):
            _say(
                f"deleted from {format_time(burst.first_us)} to {format_time(burst.last_us)}: "
                f"{counted(burst.keys, 'key')}, such as {shown(burst.example)}"
            )
        if others := revert.planned[CREATE] - sum(burst.keys for burst in largest):
            _say(f"deleted at other times: {counted(others, 'key')} (--json lists all times)")
        if self._bursts:
            uncertainty = format_uncertainty(self._deletions.uncertainty_us)
            _say(f"uncertainty by the archiver's clock: times may be late by {uncertainty}")
        if self.start_us > self.since_us and not any(gap.before_us == self.start_us for gap in self.history.gaps):
            _say(f"warning: the archive begins at {format_time(self.start_us)}: earlier deletions are not in it")
        self._warn_of_gaps()
        if self._deletions.adjacent:
            adjacent = counted(self._deletions.adjacent, "more deletion")
            pause = duration_in_words(BURST_PAUSE_US_MAX // 1000)
            _say(f"warning: this period leaves out {adjacent} within {pause} of it")
        age_us = dates.wall_us() - self.end_us
        warning, age = (
            ("warning: ", f", {duration_in_words(age_us // 1000)} ago") if age_us > END_AGE_US_MAX else ("", "")
        )
        _say(f"{warning}the archive ends at {format_time(self.end_us)}{age}: later changes are not in it")
        if self.until_us == self.end_us and (warning or not self._bursts):
            _say("if keys were deleted later, check the archiver, or run shardraft archive DIR --once now")

    def fields(self) -> dict[str, object]:
        """Return what ``--json`` adds to the summary."""
        bursts = [
            {"start": format_time(each.first_us), "end": format_time(each.last_us), "keys": each.keys}
            | fields_of(each.example)
            for each in self._bursts
        ]
        period = {"since": format_time(self.since_us), "until": format_time(self.until_us)}
        gaps = [gap_fields(gap) for gap in self.history.gaps]
        return {**period, "archived": format_time(self.end_us), "deletions": bursts, "gaps": gaps}

    def _warn_of_gaps(self) -> None:
        for gap in self.history.gaps:
            _say(f"warning: {gap_in_words(gap)}: keys that were deleted then are left out")


def _say(line: str) -> None:
    print(line, file=sys.stderr)
