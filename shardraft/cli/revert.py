"""``shardraft revert``: return a key or a prefix of a running cluster to its earlier state."""

from __future__ import annotations

import os
import sys
from collections import Counter
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any, Final, Protocol

import click

from shardraft.bulk.records import NAMED_MAX, ImportWarnings, fields_of
from shardraft.bulk.reverting import CHANGE, CREATE, DELETE, Revert
from shardraft.bulk.scratch import scratch_database
from shardraft.cli.backup import backup_from_archive, taken_at
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.output import json_of, print_done, print_json
from shardraft.cli.common.parameters import bytes_of, json_option
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.progress import logged_progress
from shardraft.cli.common.replaying import at_option, before_option, chosen_time
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.sources import print_warnings, source_backup, warn_if_stale, with_progress
from shardraft.cli.common.target import blocking_router, cluster_of, target_of, target_options
from shardraft.cli.common.times import format_time
from shardraft.cli.data import base64_option, check_partial_prefix, partial_prefix_option
from shardraft.cli.undeleting import Undeletion
from shardraft.config import CLIENT_BATCH_BYTES_MAX, CLIENT_OPERATIONS_MAX
from shardraft.reporting import EXIT_REFUSED, counted, shown, size_in_words
from shardraft.shards.founding import may_match
from shardraft.shards.keyspace import KeyRange, prefix_range
from shardraft.storage.backup_file import Backup
from shardraft_router.core.limits import RouterLimits, check_key
from shardraft_router.endpoints import shown_endpoints

_PAST_TENSE: Final = {CREATE: "created", CHANGE: "changed", DELETE: "deleted"}
_NOT_ATOMIC: Final = (
    f"warning: this revert is not atomic, because it exceeds {CLIENT_OPERATIONS_MAX:,} keys or "
    f"{size_in_words(CLIENT_BATCH_BYTES_MAX)}; if it is interrupted, run it again"
)


@click.command("revert")
@click.argument("key", required=False)
@single_option("--prefix", metavar="TEXT", help="Revert every key that begins with this.")
@partial_prefix_option
@single_option(
    "--from",
    "source",
    type=UserPath(exists=True, allow_dash=True, path_type=Path),
    metavar="BACKUP|DIR",
    help="A backup file, - for a backup on standard input, or the directory of an archive.",
)
@at_option
@before_option
@click.option("--undelete", is_flag=True, help="Give each absent key that was deleted since --since its last value.")
@single_option("--since", metavar="TIME", help="The start of the period whose deletions --undelete undoes.")
@single_option("--until", metavar="TIME", help="The end of that period.  [default: latest]")
@click.option("--only-missing", is_flag=True, help="Only create the keys that are absent; change and delete none.")
@click.option("--dry-run", is_flag=True, help="List every key that would be written, and write nothing.")
@click.option("--yes", is_flag=True, help="Do not ask. Required without a terminal.")
@base64_option
@json_option
@target_options
def revert_command(source: Path | None, only_missing: bool, dry_run: bool, as_json: bool, **options: Any) -> int:
    """Return KEY, or all keys with a --prefix, to their state in a backup or at a time in an archive.

    \b
    shardraft revert --prefix users/ --from archive --undelete --since 1h
    shardraft revert --prefix users/ --from monday.backup --only-missing
    shardraft revert users/7 --from archive --at 10m

    The command previews what it would create, change and delete, and asks. Without --only-missing it also undoes
    later writes, but never one made after the preview: it names those keys, and the exit code is 1.

    --undelete only creates keys. It leaves expired ones alone, and names those that exist again. If the archive has a
    gap since that time, it uses the shards that are complete, names the others, and the exit code is 1.

    Up to 4,096 writes and 4 MiB are atomic. A larger revert can be run again after an interruption. Keys get new
    revisions, and their earlier TTLs less the elapsed time. Overdue keys, locks and state machines are skipped.

    The preview of --undelete warns if other deletions lie within two seconds of the period, or if the archive ended
    more than two minutes ago.

    Watchers are notified as for any write. The command names the keys of locks and state machines that it skips.
    TMPDIR needs room for the keys and values of the prefix.

    Neither --at nor --before divides a transaction, here or in "backup". So --at may include later changes, and then
    warns and names a time that excludes them. Likewise, --before may go back further, and says so.

    If the archiver's clock has jumped, and a time may be wrong by more than a minute, that time is accepted only with
    --only-missing. To revert fully, first write its state to a file with "backup FILE --from DIR --at TIME". Check the
    keys with "export --from FILE", and then give that file to --from.
    """
    clean_up_on_signals()
    only_missing = only_missing or options["undelete"]
    keys = _selected_keys(options["key"], options["prefix"], options["is_base64"], only_missing)
    if options["prefix"] is not None and not dry_run:
        check_partial_prefix(options["prefix"], options["confirmed_prefix"], "reverted", is_base64=options["is_base64"])
    if source is None:
        raise click.UsageError("name a backup or an archive with --from")
    _check_times(options)
    if not (dry_run or options["yes"] or os.isatty(0)):
        raise click.UsageError("standard input is not a terminal: preview with --dry-run, and confirm with --yes")
    target = target_of(options["endpoints"], options["timeout_seconds"])
    try:
        with blocking_router(target) as router, ExitStack() as stack:
            shard_map, founding_id = cluster_of(router)
            past = _open_past(source, keys, options, stack, overwrites=not only_missing)
            if past.cluster_id != shard_map.cluster_id or not may_match(past.founding_id, founding_id):
                _say("warning: the backup is of another cluster, or of this one before it was restored")
            database = stack.enter_context(scratch_database())
            revert = Revert(router, database, keys, only_missing=only_missing, is_undeletion=options["undelete"])
            _preview(revert, past)
            if dry_run:
                _print_plan(revert, past, as_json=as_json)
                return EXIT_REFUSED if past.has_gaps else 0
            if revert.planned:
                _print_abridged_plan(revert, past)
                if not options["yes"] and not click.confirm(
                    f"Revert at {shown_endpoints(*target.endpoints)}?", err=True
                ):
                    raise click.ClickException("nothing was reverted")
                if source.is_dir():  # A duration or "latest" would mean another time in the next run.
                    _say(f"to repeat this revert, give {past.exact_options}")
                _apply(revert)
            else:
                past.describe(revert)
            _report(revert, past, as_json=as_json)
            if past.has_gaps:
                raise click.ClickException(
                    "the archive has a gap, so keys may still be missing: "
                    "revert from a backup too, with --from FILE --only-missing"
                )
            return 0
    except BrokenPipeError:
        if dry_run:
            raise
        return EXIT_REFUSED  # For other commands a closed pipe means success, but here the writes may be missing.


class _Past(Protocol):
    """The keys to which a revert returns: those of a backup, or the deleted ones."""

    cluster_id: bytes
    founding_id: bytes
    has_gaps: bool
    action_in_words: str
    exact_options: str
    """The options that choose the same keys in a later run."""

    def load_into(self, revert: Revert) -> None: ...

    def describe(self, revert: Revert) -> None:
        """Print what the preview must show besides the writes."""

    def fields(self) -> dict[str, object]:
        """Return what ``--json`` adds to the summary."""


class _SavedState:
    """The ``_Past`` of a backup."""

    def __init__(self, backup: Backup, keys: KeyRange) -> None:
        self.cluster_id, self.founding_id = backup.shard_map.cluster_id, backup.founding_id
        self.has_gaps = False
        self.action_in_words = f"reverting to {taken_at(backup)}"
        self.exact_options = f"--at {format_time(backup.taken_us)}"
        self._backup = backup
        self._keys = keys

    def load_into(self, revert: Revert) -> None:
        backup = self._backup
        with logged_progress("reading", None) as advance:
            count = revert.load(with_progress(backup.items(self._keys.start), advance), backup.taken_us / 1e6)
        if not count:
            _say(f"warning: no such key existed at {taken_at(backup)}")

    def describe(self, revert: Revert) -> None:
        pass

    def fields(self) -> dict[str, object]:
        return {"taken": taken_at(self._backup)}


def _check_times(options: dict[str, Any]) -> None:
    time_text = chosen_time(options["time_text"], options["before"])
    if not options["undelete"]:
        if options["since"] is not None or options["until"] is not None:
            raise click.UsageError("--since and --until select deletions for --undelete: add it, or use --at")
    elif time_text is not None:
        raise click.UsageError("--undelete takes --since and --until, not --at or --before")
    elif options["since"] is None:
        raise click.UsageError("--undelete needs --since TIME, such as --since 1h for the last hour")


def _open_past(source: Path, keys: KeyRange, options: dict[str, Any], stack: ExitStack, *, overwrites: bool) -> _Past:
    if options["undelete"]:
        database, selected = stack.enter_context(scratch_database()), (keys.start, options["key"] is None)
        return Undeletion(source, database, selected, (options["since"], options["until"]))
    time_text = chosen_time(options["time_text"], options["before"])
    if time_text is not None or source.is_dir():
        backup = backup_from_archive(source, time_text, is_before=options["before"] is not None, overwrites=overwrites)
    else:
        backup = source_backup(source)
    warn_if_stale(backup, keys)
    return _SavedState(backup, keys)


def _selected_keys(key: str | None, prefix: str | None, is_base64: bool, only_missing: bool) -> KeyRange:
    if (key is None) == (prefix is None):
        raise click.UsageError("give either a KEY or --prefix")
    start = bytes_of(key or prefix or "", is_base64=is_base64)
    if key is not None:
        check_key(start, RouterLimits())
        return KeyRange(start, start + b"\0")
    if not start and not only_missing:
        raise click.UsageError("an empty --prefix would revert every key: add --only-missing, or use shardraft restore")
    return prefix_range(start)


def _preview(revert: Revert, past: _Past) -> None:
    past.load_into(revert)
    with logged_progress("comparing", None) as advance:
        revert.preview(advance)
    _flush_warnings(revert)
    if not revert.is_atomic:
        _say(_NOT_ATOMIC)


def _print_plan(revert: Revert, past: _Past, *, as_json: bool) -> None:
    for action in _PAST_TENSE:
        for key in revert.keys_to(action):
            print(json_of({"action": action, **fields_of(key)}) if as_json else f"{action} {shown(key)}")
    past.describe(revert)
    if as_json:
        print_json({**_summary_fields(revert, revert.planned, past), "dry_run": True})
    else:
        print(_plan_summary(revert, past))


def _print_abridged_plan(revert: Revert, past: _Past) -> None:
    for action in _PAST_TENSE:
        for key in islice(revert.keys_to(action), NAMED_MAX):
            _say(f"{action} {shown(key)}")
        if revert.planned[action] > NAMED_MAX:
            _say(f"... and {revert.planned[action] - NAMED_MAX:,} more to {action} (--dry-run lists all)")
    past.describe(revert)
    _say(_plan_summary(revert, past))


def _plan_summary(revert: Revert, past: _Past) -> str:
    planned = revert.planned
    return (
        f"{past.action_in_words} would create {counted(planned[CREATE], 'key')}, "
        f"change {planned[CHANGE]:,} and delete {planned[DELETE]:,}"
    )


def _summary_fields(revert: Revert, counts: Counter[str], past: _Past) -> dict[str, object]:
    fields = {name: counts[action] for action, name in _PAST_TENSE.items()}
    return {**past.fields(), "atomic": revert.is_atomic, **fields}


def _apply(revert: Revert) -> None:
    try:
        with logged_progress("reverting", revert.planned_bytes) as advance:
            revert.apply(advance)
    except BaseException:
        _say(
            f"incomplete revert: {revert.applied.total():,} of {counted(revert.planned.total(), 'key')} written, "
            f"{revert.unknown:,} unknown; another run previews the rest"
        )
        raise
    finally:
        _flush_warnings(revert)
        for key in revert.conflicts():
            _say(f"written after the preview: {shown(key)}")


def _report(revert: Revert, past: _Past, *, as_json: bool) -> None:
    conflicts = 0
    for key in revert.conflicts():
        conflicts += 1
        if as_json:
            print_json({"action": "conflict", **fields_of(key)})
    applied = revert.applied
    if as_json:
        print_done(json_of({**_summary_fields(revert, applied, past), "dry_run": False, "conflicts": conflicts}))
    elif applied:
        created = counted(applied[CREATE], "key")
        print_done(f"created {created}, changed {applied[CHANGE]:,} and deleted {applied[DELETE]:,}")
    elif not conflicts:
        print_done("nothing to revert")
    if conflicts:
        raise click.ClickException(
            f"{counted(conflicts, 'key was', 'keys were')} written after the preview, so "
            f"{'only the others were' if applied else 'nothing was'} reverted: run the command again for a new preview"
        )


def _flush_warnings(revert: Revert) -> None:
    print_warnings(revert.warnings)
    revert.warnings = ImportWarnings()


def _say(line: str) -> None:
    print(line, file=sys.stderr)
