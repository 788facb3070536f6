"""Reads all keys of a prefix from a cluster, or from the backup that ``--from`` names."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import click

from shardraft.bulk.records import ImportWarnings
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.target import blocking_router, target_of
from shardraft.platform.processes import NEEDS_WSL
from shardraft.shards.keyspace import KeyRange

if TYPE_CHECKING:
    from shardraft.storage.backup_file import Backup

Item: TypeAlias = tuple[bytes, bytes, float | None]
"""A key, its value, and its remaining TTL in seconds."""

backup_option = single_option(
    "--from",
    "source",
    type=UserPath(exists=True, dir_okay=False, allow_dash=True, path_type=Path),
    metavar="BACKUP",
    help="Read the keys from this backup file, or - for standard input; needs no cluster.",
)
exclude_option = click.option(
    "--exclude",
    "excluded",
    multiple=True,
    metavar="PATTERN",
    help="Leave out the paths or keys that match, such as .git or '*.pyc'; may be repeated. A pattern can match "
    "a whole path or key, a parent directory or one component: each of a/b/c.txt, a/b and b excludes a/b/c.txt. "
    "Patterns use / and are case-sensitive, also on Windows.",
)


def keys_in_words(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"


def optional_backup(source: Path | None, *, stale: bool) -> Backup | None:
    """Verify the backup of ``backup_option``, if one was given."""
    if source is not None and stale:
        raise click.UsageError("--stale chooses the replicas of a cluster, and --from reads a file: give only one")
    return None if source is None else source_backup(source)


def source_backup(source: Path) -> Backup:
    """Verify the backup that ``--from`` names."""
    if sys.platform == "win32":
        raise click.ClickException(f"--from {NEEDS_WSL}")
    from shardraft.cli.backup import checked_backup  # Windows cannot import this, but can read from a cluster.

    if str(source) != "-" and not source.is_file():
        raise click.UsageError("--from must be a regular file; use - for a pipe")
    return checked_backup(source)


def warn_if_stale(backup: Backup, keys: KeyRange) -> None:
    """Warn if ``backup`` may contain only part of a transaction, and name those of ``keys`` that may be affected."""
    from shardraft.admin.backup import STALE_WARNING

    if backup.stale:
        print(STALE_WARNING, file=sys.stderr)
    if backup.stale is not False:  # In a consistent backup, only transactions that did not commit still hold keys.
        warnings = ImportWarnings()
        for key in filter(keys.holds, backup.keys_in_transactions()):
            warnings.add("warning: the backup lacks the writes of an unfinished transaction to these keys", key)
        print_warnings(warnings)


def print_warnings(warnings: ImportWarnings) -> None:
    for line in warnings.lines():
        print(line, file=sys.stderr)


@contextmanager
def open_items(
    backup: Backup | None, prefix: bytes, options: Mapping[str, Any], *, stale: bool
) -> Iterator[Iterator[Item]]:
    """Yield the items under ``prefix`` in storage order, from ``backup`` or else the cluster of ``target_options``.

    Those of a cluster may have part of a transaction.
    """
    if backup is not None:
        yield backup.items(prefix)
        return
    from shardraft_router import Linearizable, Stale

    with blocking_router(target_of(options["endpoints"], options["timeout_seconds"])) as router:
        scan = router.scan(prefix=prefix, ordered=False, policy=Stale() if stale else Linearizable(), whole=False)
        yield ((item.key, item.value, item.ttl_seconds) for item in scan.items())


def with_progress(items: Iterable[Item], advance: Callable[[int], None]) -> Iterator[Item]:
    for item in items:
        advance(len(item[0]) + len(item[1]))
        yield item
