"""``shardraft backup``: save a running cluster in one file."""

from __future__ import annotations

import errno
import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from shardraft.admin.procedure import Progress
from shardraft.cli.common.failures import discard_output
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.output import json_of, print_done, standard_output
from shardraft.cli.common.output_files import follow_links
from shardraft.cli.common.own_input import refuse_overwriting_certificates, refuse_redirection_into
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.progress import logged_progress
from shardraft.cli.common.replaying import at_option, before_option, chosen_time, replayed_backup
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import Target, administrative_router, target_of, target_options
from shardraft.errors import ShardraftError, StorageError
from shardraft.reporting import counted, size_in_words
from shardraft.storage.backup_file import Backup, BackupFile, read_backup
from shardraft.storage.snapshots.files import stated_bytes

_STANDARD_STREAM: Final = Path("-")
_STALENESS: Final = {
    False: "taken without --stale",
    True: "taken with --stale, so it may lack recent writes and contain only part of a cross-shard transaction",
    None: "the file does not record whether it was taken with --stale",
}


def _temporary_path() -> Path:
    """Return the path for a private file that is deleted when the command ends.

    A streamed backup passes through this file, because verification and retries need to seek, and a pipe cannot.
    """
    folder = click.get_current_context().with_resource(tempfile.TemporaryDirectory(prefix="shardraft-"))
    return Path(folder, "backup")


def checked_backup(path: Path) -> Backup:
    """Read and verify a backup from a file or from standard input, showing progress."""
    if path != _STANDARD_STREAM:
        with logged_progress("verifying", path.stat().st_size) as advance:
            return read_backup(path, advance)
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("FILE is -, but nothing is piped to standard input")
    spool = _temporary_path()
    try:
        with spool.open("wb") as file:
            shutil.copyfileobj(sys.stdin.buffer, file)
        return checked_backup(spool)
    except StorageError as error:
        raise StorageError(str(error).replace(str(spool), "standard input")) from error
    except OSError as error:
        raise StorageError(f"cannot copy standard input to {spool} ({error.strerror}): check TMPDIR") from error


def backup_from_archive(
    directory: Path,
    time_text: str | None,
    path: Path | None = None,
    sink: type[BackupFile] = BackupFile,
    *,
    is_before: bool = False,
    overwrites: bool = False,
) -> Backup:
    """Replay an archive into ``path``, by default a file that is deleted when the command ends."""
    if not directory.is_dir():
        raise click.UsageError(
            f"{directory} is not an archive's directory, and only an archive has times for --at or --before"
        )
    if time_text is None:
        raise click.UsageError("an archive needs --at TIME, such as --at 10m for ten minutes ago, or --before TIME")
    if path is not None and follow_links(path).parent == directory.resolve():
        raise click.UsageError("FILE could replace a file of the archive: name one in another directory")
    path = path or _temporary_path()
    try:
        return replayed_backup(
            directory, time_text, sink(follow_links(path)), is_before=is_before, overwrites=overwrites
        )
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise StorageError(
            f"cannot replay {directory} ({error.strerror}): make room for {path}, and in {tempfile.gettempdir()}"
        ) from error


def taken_at(backup: Backup) -> str:
    """Return the backup's time. That of a replayed backup is exact, because the rounded time has another state."""
    taken = datetime.fromtimestamp(backup.taken_us / 1e6, UTC)
    return taken.isoformat(timespec="auto" if backup.is_replayed else "seconds").replace("+00:00", "Z")


@click.command("backup")
@click.argument("path", type=UserPath(dir_okay=False, allow_dash=True, path_type=Path), metavar="FILE")
@click.option("--check", is_flag=True, help="Verify an existing FILE and summarize its contents.")
@click.option(
    "--stale",
    is_flag=True,
    help="Work without leaders: save what reachable replicas know is committed. "
    "The backup may contain only part of a cross-shard transaction.",
)
@single_option(
    "--from",
    "archive",
    type=UserPath(exists=True, path_type=Path),
    metavar="DIR",
    help="Save the state that this archive has for --at or --before; needs no cluster.",
)
@at_option
@before_option
@json_option
@target_options
def backup_command(path: Path, check: bool, stale: bool, archive: Path | None, as_json: bool, **options: Any) -> int:
    """Save a running cluster in one file, from which "shardraft restore" makes a new one.

    \b
    shardraft backup monday.backup
    shardraft backup --check monday.backup
    shardraft backup - | gzip > monday.backup.gz
    shardraft backup past.backup --from archive --at 10m

    The backup has every write acknowledged before the command started, and each transaction entirely or not at all.
    Reads and writes continue, except that cross-shard writes wait briefly at the start.
    FILE is replaced only after the new backup has been read back and verified.
    The command waits 30 s for a broken connection to return, or for an explicit --timeout if that is shorter.

    If FILE is -, the backup is verified in TMPDIR and then written to standard output, and the summary goes to
    standard error. With --check, - reads standard input.

    If an --endpoint is a DNS name, and not part of a URL, this command and recover query every address of that name.

    If the command is killed with SIGKILL, delete the file FILE.*.partial that it leaves behind.

    With --from, TMPDIR needs room for all keys and values. You can read and restore the result like any backup, but
    recover --backup refuses it.

    A backup with --stale does not update the metric with the time of the last backup. export, revert and restore warn
    of such a backup, and name the keys that an unfinished transaction was about to write.
    """
    clean_up_on_signals()
    time_text, is_before = chosen_time(options["time_text"], options["before"]), options["before"] is not None
    is_stream = path == _STANDARD_STREAM
    if not is_stream and path.exists() and not path.is_file():
        raise click.UsageError("FILE must be a regular file; use - for a pipe")
    if archive is not None and (check or stale):
        raise click.UsageError("--from cannot be combined with --check or --stale")
    if archive is None and time_text is not None:
        raise click.UsageError(f"--{'before' if is_before else 'at'} needs an archive: name its directory with --from")
    if check:
        refuse_redirection_into(path)
        backup = checked_backup(path)
    else:
        refuse_overwriting_certificates(path)
        write = (
            partial(_back_up, target_of(options["endpoints"], options["timeout_seconds"]), stale)
            if archive is None
            else partial(backup_from_archive, archive, time_text, is_before=is_before)
        )
        backup = _back_up_to_stdout(write) if is_stream else write(path, BackupFile)
    summary = _summary(backup, path, as_json=as_json)
    if is_stream and not check:
        print(summary, file=sys.stderr)
    else:
        print_done(summary)
    return 0


def _summary(backup: Backup, path: Path, *, as_json: bool) -> str:
    keys = sum(saved.keys for saved in backup.shards)
    cluster = backup.shard_map.cluster_id.hex()
    shards = [
        {
            "shard": each.state.shard,
            "index": each.state.last_applied,
            "revision": each.state.revision,
            "keys": each.keys,
        }
        for each in backup.shards
    ]
    value = {"file": str(path), "cluster": cluster, "taken": taken_at(backup), "bytes": backup.size_bytes, "keys": keys}
    founding_id = backup.founding_id.hex() or None
    origin = "no founding id" if founding_id is None else f"founding id {founding_id}"
    content = f"{counted(keys, 'key')} in {counted(len(shards), 'shard')}"
    if as_json:
        kind = {"stale": backup.stale, "replayed": backup.is_replayed}
        return json_of({**value, "founding_id": founding_id, **kind, "shards": shards})
    return (
        f"{'the backup' if path == _STANDARD_STREAM else path} is intact: {content}, "
        f"{size_in_words(backup.size_bytes)}, of cluster {cluster} at {taken_at(backup)}; {origin}; "
        f"{'replayed from an archive' if backup.is_replayed else _STALENESS[backup.stale]}"
    )


class CopyProgress:
    """Shows the bytes copied and the total of one snapshot after another. Closing ``bar`` ends the current display."""

    def __init__(self, bar: ExitStack) -> None:
        self._bar = bar
        self._advance: Callable[[int], None] = lambda count: None

    def show(self, event: Progress) -> None:
        if event.manifest:
            self._bar.close()
            self._advance = self._bar.enter_context(logged_progress("copying a shard", stated_bytes(event.manifest)))
        if event.size_bytes:
            self._advance(event.size_bytes)


def _back_up(target: Target, stale: bool, path: Path, sink: type[BackupFile]) -> Backup:
    with administrative_router(target) as router, ExitStack() as bar:
        copy = CopyProgress(bar)

        def show(event: Progress) -> None:
            copy.show(event)
            if event.message:
                print(event.message, file=sys.stderr, flush=True)

        @cache
        def verification_bar() -> Callable[[int], None]:
            bar.close()
            return bar.enter_context(logged_progress("verifying", None))

        try:
            file = sink(follow_links(path), lambda count: verification_bar()(count))
            return router.admin.backup(file, stale=stale, on_progress=show)
        except ShardraftError:
            raise
        except OSError as error:
            raise StorageError(f"{path} cannot be written ({error.strerror}); no backup was made") from error


def _back_up_to_stdout(write: Callable[[Path, type[BackupFile]], Backup]) -> Backup:
    output = standard_output()
    if output.isatty():
        raise click.UsageError("a backup is binary data: redirect standard output to a file or a pipe")

    class StreamedFile(BackupFile):
        """Streams the file in ``finish``, because the hosts count the backup as complete once that returns."""

        def finish(self) -> Backup:
            return _stream(super().finish(), output)

    return write(_temporary_path(), StreamedFile)


def _stream(backup: Backup, output: BinaryIO) -> Backup:
    try:
        with backup.path.open("rb") as file:
            shutil.copyfileobj(file, output)
        output.flush()
    except OSError as error:
        # Other commands treat a closed pipe as success. Here it means that the backup is truncated, so the command must
        # fail.
        discard_output()
        raise StorageError(f"cannot write to standard output ({error.strerror}): the backup is incomplete") from error
    return backup
