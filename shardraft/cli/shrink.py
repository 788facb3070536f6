"""``shardraft shrink``: return unused disk space to the file system."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from shardraft.cli.common import json_of, json_option, print_done
from shardraft.config import Limits

if TYPE_CHECKING:
    pass


@click.command("shrink")
@click.option(
    "--data-dir",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    required=True,
    metavar="DIR",
    help="The data directory of a host or learner that is stopped.",
)
@json_option
def shrink_command(data_dir: Path, as_json: bool) -> int:
    """Return the disk space of deleted keys to the file system, on one stopped host.

    A running host reuses that space for new keys, but its state file never shrinks. This command rewrites the file,
    and needs as much free space as the live keys take. An interruption leaves the old file intact. Leave the host idle
    for two minutes before stopping it, so that all deleted keys have been purged.
    """
    from shardraft.storage.store import shrink_state

    before, after = shrink_state(data_dir, Limits())
    line = f"{data_dir}: state {before / 1e6:,.1f} MB -> {after / 1e6:,.1f} MB"
    print_done(json_of({"bytes_before": before, "bytes": after}) if as_json else line)
    return 0
