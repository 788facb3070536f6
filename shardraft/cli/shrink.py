"""``shardraft shrink``: return unused disk space to the file system."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from shardraft.cli.common.output import json_of, print_done
from shardraft.cli.common.parameters import json_option
from shardraft.cli.common.paths import UserPath
from shardraft.reporting import size_in_words


@click.command("shrink")
@click.option(
    "--data-dir",
    type=UserPath(exists=True, file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="The data directory of a host or learner that is stopped, or the path of a closed local store.",
)
@json_option
def shrink_command(data_dir: Path, as_json: bool) -> int:
    """Return the disk space of deleted keys to the file system, on one stopped host.

    A running host reuses that space for new keys, but its state file never shrinks. This command rewrites the file,
    and needs as much free space as the live keys take. It is safe to interrupt, and the files keep their owner.

    Like a start of the host, it migrates a data directory of an earlier version, which that version may then refuse.
    So during an upgrade, run it only on hosts that have already started with this version.

    The log keeps its size. As an optional last step, run shardraft compact once all hosts are running again. That
    destroys the history for undoing mistakes and for resuming watches.

    In a directory of --processes, it shrinks the state of each process in turn, and --json prints the totals.

    Besides the live keys, the new file needs room for the recent writes that are not merged yet.
    """
    from shardraft.storage.directory import data_directory_in
    from shardraft.storage.shrink import shrink_state
    from shardraft.storage.siblings import own_files, sibling_directories

    siblings = [path for host, path in sibling_directories(data_dir).items() if own_files(path, host)]
    is_emptied = bool(siblings) and not own_files(data_dir, None)
    before = after = unapplied = 0
    for path in siblings if is_emptied else [data_dir, *siblings]:
        result = shrink_state(data_directory_in(path))
        before += result.bytes_before
        after += result.bytes_after
        unapplied += result.unapplied_entries
        if not as_json:
            print_done(f"{path}: state {size_in_words(result.bytes_before)} -> {size_in_words(result.bytes_after)}")
    if as_json:
        print_done(json_of({"bytes_before": before, "bytes": after, "unapplied_entries": unapplied}))
    if unapplied:
        print(
            "warning: the log has entries that only the host can apply, so the keys that they delete still take space: "
            "start the host, stop it with SIGTERM, and run shardraft shrink again",
            file=sys.stderr,
        )
    return 0
