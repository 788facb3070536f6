"""``shardraft export``: writes many keys to a file or a directory, with bounded memory and a progress bar."""

from __future__ import annotations

import gzip
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, TypeAlias

import click

from shardraft.bulk.decoding import is_backup
from shardraft.bulk.directories import (
    EXCLUDED,
    DirectoryWriter,
    is_excluded,
    path_of_key,
)
from shardraft.bulk.formats import is_named_properties
from shardraft.bulk.records import (
    ImportWarnings,
    record_line,
    skip_internal_key,
)
from shardraft.cli.common import bytes_of, standard_output, target_options
from shardraft.cli.interrupts import clean_up_on_signals
from shardraft.cli.output_files import follow_links, replace_on_success
from shardraft.cli.own_input import STANDARD_OUTPUT, file_id, is_same_file, refuse_overwriting_certificates
from shardraft.cli.paths import UserPath
from shardraft.cli.progress import progress
from shardraft.cli.selecting import single_option
from shardraft.cli.sources import (
    backup_option,
    exclude_option,
    keys_in_words,
    open_items,
    optional_backup,
    print_warnings,
    warn_if_stale,
    with_progress,
)
from shardraft.reporting import EXIT_REFUSED, shown
from shardraft.shards.keyspace import prefix_range

Sink: TypeAlias = Callable[[bytes, bytes, float | None], bool]
"""Writes one exported key, with its value and remaining TTL. Returns False if the key had to be skipped."""


@click.command("export")
@click.argument("file", type=UserPath(allow_dash=True), default="-", metavar="[FILE|DIR/|-]")
@single_option("--prefix", default="", metavar="TEXT", help="Only keys that begin with this.")
@exclude_option
@click.option(
    "--stale", is_flag=True, help="Allow stale data: read from a learner or any other replica, without a quorum."
)
@backup_option
@target_options
def export_command(
    file: str, prefix: str, excluded: tuple[str, ...], stale: bool, source: Path | None, **options: Any
) -> int:
    """Write all keys and values as JSON lines, or as a directory; "import" takes them back.

    Keys come in the cluster's storage order, each with its remaining TTL. FILE is replaced only when
    the export is complete, keeps its permissions, and is gzipped if it ends in .gz. Each page is
    linearizable, but the export is not a snapshot: use "backup" for that.

    An empty directory, or a new one named with a slash at its end, gets a file for each key, without
    the --prefix. Only you can read a new file or directory.

    With --from, the keys and their TTLs are those in a backup. To get deleted keys back, use "revert".

    The keys of locks and state machines are skipped.
    """
    clean_up_on_signals()
    start = bytes_of(prefix, is_base64=False)
    is_directory = file != "-" and (file.endswith(("/", os.sep)) or Path(file).is_dir())
    if file != "-" and not is_directory:
        _check_export_file(file, source)
        refuse_overwriting_certificates(file)
    if backup := optional_backup(source, stale=stale):
        warn_if_stale(backup, prefix_range(start))
    warnings = ImportWarnings()
    written = failed = 0
    # A progress bar would overwrite records that go to the same terminal.
    is_on_screen = file == "-" and os.isatty(1)
    with (
        open_items(backup, start, options, stale=stale) as items,
        _into_directory(Path(file), start, warnings) if is_directory else _into_lines(file) as sink,
        nullcontext(lambda _: None) if is_on_screen else progress("exporting", None) as advance,
    ):
        for key, value, ttl_seconds in with_progress(items, advance):
            if excluded and is_excluded(path_of_key(key), excluded):
                warnings.add(EXCLUDED, key)
            elif skip_internal_key(key, warnings):
                continue
            elif sink(key, value, ttl_seconds):
                written += 1
            else:
                failed += 1
    if file != "-":
        print(
            f"exported {keys_in_words(written)} to {file}{'' if is_directory else ', as JSON lines'}", file=sys.stderr
        )
    print_warnings(warnings)
    if failed:
        print(
            f"error: incomplete export: {keys_in_words(failed)} cannot be files; JSON lines hold any key",
            file=sys.stderr,
        )
    return EXIT_REFUSED if failed else 0


def _check_export_file(name: str, source: Path | None) -> None:
    if is_named_properties(name):
        named = shown(os.fsencode(name))
        raise click.UsageError(
            f"an export is JSON lines, but import would read {named} as Java properties: end the name in .jsonl"
        )
    # The content decides, because the file behind a pipe is unknown.
    if source is not None and file_id(name) is not None and not is_same_file(name, STANDARD_OUTPUT):
        with suppress(PermissionError), open(name, "rb") as file:
            if is_backup(file):
                raise click.UsageError("the export would overwrite the backup: name another file")


@contextmanager
def _into_lines(file: str) -> Iterator[Sink]:
    with ExitStack() as stack:
        output = standard_output() if file == "-" else stack.enter_context(replace_on_success(Path(file)))
        # Omit the file name and timestamp from the gzip header, so that equal exports produce identical files.
        lines = stack.enter_context(gzip.GzipFile("", "wb", 6, output, mtime=0)) if file.endswith(".gz") else output
        yield lambda key, value, ttl_seconds: bool(lines.write(record_line(key, value, ttl_seconds)))


@contextmanager
def _into_directory(path: Path, prefix: bytes, warnings: ImportWarnings) -> Iterator[Sink]:
    if path.exists() and any(path.iterdir()):
        raise click.UsageError(f"{path} is not empty, and an export overwrites nothing: name a new directory")
    # If the prefix ends inside a word, strip it only up to its last slash: "rep" must not turn "report" into "ort".
    skipped = prefix.rfind(b"/") + 1 if path_of_key(prefix)[-1:].isalnum() else len(prefix)

    def write(key: bytes, value: bytes, ttl_seconds: float | None) -> bool:
        if key.endswith(b"/") and not value:  # Consul stores a folder as such a key.
            is_written = writer.make_directory(key[skipped:])
        else:
            is_written = writer.write_file(key[skipped:], value)
        if not is_written:
            warnings.add("left out: keys that are not valid relative paths, or that collide with another key", key)
        elif ttl_seconds is not None:
            warnings.add("left out: the time to live of keys that expire", key)
        return is_written

    with _staged_directory(follow_links(path)) as directory:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        writer = DirectoryWriter(directory)
        yield write


@contextmanager
def _staged_directory(path: Path) -> Iterator[Path]:
    """Yield a temporary directory, whose contents move to ``path`` only on success."""
    # An existing directory is not replaced, because it may be a mount point or a shell's working directory.
    exists = path.exists()
    staged = (path if exists else path.parent) / f".{path.name[:50]}.{os.urandom(6).hex()}"
    try:
        yield staged
        if exists:
            _move_children(staged, path)
        else:
            staged.replace(path)
    finally:
        shutil.rmtree(staged, ignore_errors=True)


def _move_children(source: Path, target: Path) -> None:
    """Move all children of ``source`` into ``target``, or none, because some of them would look like a whole export."""
    names = [child.name for child in source.iterdir()]
    try:
        for name in names:
            if os.path.lexists(target / name):
                raise click.ClickException(f"{target / name} appeared during the export: name a new directory")
            (source / name).rename(target / name)
    except BaseException:
        for name in names:
            if not (source / name).exists():
                (target / name).rename(source / name)
        raise
