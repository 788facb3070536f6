"""``shardraft du``: the number and size of the keys below each child of a prefix."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import click

from shardraft.bulk.records import fields_of
from shardraft.bulk.scratch import scratch_database
from shardraft.bulk.usage import usage_by_child
from shardraft.cli.common.interrupts import clean_up_on_signals
from shardraft.cli.common.output import print_json
from shardraft.cli.common.parameters import bytes_of, json_flag
from shardraft.cli.common.progress import logged_progress
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.sources import backup_option, open_items, optional_backup, with_progress
from shardraft.cli.common.target import target_options
from shardraft.cli.data import base64_option, stale_option
from shardraft.reporting import counted, shown, size_in_words


@click.command("du")
@click.argument("prefix", default="")
@single_option("--separator", metavar="TEXT", help="What separates the levels of a key.  [default: /]")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Show only the N largest children.")
@backup_option
@base64_option
@stale_option
@json_flag("Print one JSON line for each child, and no total.")
@target_options
def du_command(prefix: str, source: Path | None, is_base64: bool, stale: bool, as_json: bool, **options: Any) -> int:
    """Show the bytes and keys of each child of PREFIX, largest first.

    \b
    shardraft du
    shardraft du users/ --limit 10
    shardraft du --from monday.backup

    The children are those of "ls". The bytes are those of keys and values, without replication or storage overhead.
    The command reads every value under PREFIX. For a large prefix, spare the leaders with --stale or --from.
    """
    clean_up_on_signals()
    head = bytes_of(prefix, is_base64=is_base64)
    separator = b"/" if options["separator"] is None else bytes_of(options["separator"], is_base64=is_base64)
    if not separator:
        raise click.UsageError("--separator must not be empty")
    backup = optional_backup(source, stale=stale)
    total_keys = total_bytes = 0
    with scratch_database() as database:
        with open_items(backup, head, options, stale=stale) as items, logged_progress("reading", None) as advance:
            sizes = ((key, len(key) + len(value)) for key, value, _ in with_progress(items, advance))
            children = usage_by_child(database, sizes, head, separator)
        for number, (child, keys, size_bytes) in enumerate(children):
            total_keys, total_bytes = total_keys + keys, total_bytes + size_bytes
            if options["limit"] is not None and number >= options["limit"]:
                continue
            if as_json:
                print_json({**fields_of(child), "keys": keys, "bytes": size_bytes})
            else:
                name = shown(base64.b64encode(child) if is_base64 else child)
                print(f"{size_in_words(size_bytes):>11}  {keys:>11,} {'key ' if keys == 1 else 'keys'}  {name}")
    if not as_json:
        print(f"total: {size_in_words(total_bytes)} in {counted(total_keys, 'key')}")
    return 0
