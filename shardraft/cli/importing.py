"""``shardraft import``: stores many keys at once, with bounded memory and a progress bar."""

from __future__ import annotations

import io
import os
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from shardraft.bulk.directories import (
    files_below,
    records_of_directory,
)
from shardraft.bulk.formats import records_of_file
from shardraft.bulk.importing import NOT_WRITTEN, UNKNOWN, Import, Pipe, prepared, without_excluded
from shardraft.bulk.prefixes import refusing_doubled_prefix
from shardraft.bulk.records import (
    NAMED_MAX,
    BadRecord,
    FileReading,
    ImportWarnings,
    Record,
    UnreadableSource,
    field_roles,
)
from shardraft.bulk.tables import QUOTINGS
from shardraft.cli.common.durations import seconds_within
from shardraft.cli.common.escaping import escape_if_terminal
from shardraft.cli.common.output import print_done
from shardraft.cli.common.own_input import (
    STANDARD_OUTPUT,
    file_id,
    input_file,
    is_same_file,
    refuse_overwriting_certificates,
)
from shardraft.cli.common.parameters import bytes_of
from shardraft.cli.common.paths import UserPath
from shardraft.cli.common.progress import progress
from shardraft.cli.common.selecting import single_option
from shardraft.cli.common.sources import (
    exclude_option,
    keys_in_words,
    print_warnings,
)
from shardraft.cli.common.target import target_of, target_options, with_router
from shardraft.reporting import EXIT_INTERRUPTED, EXIT_REFUSED, EXIT_USAGE, line_of, shown, size_in_words

_PREVIEW_BYTES: Final = 80
_FAILURE_LINE_BYTES: Final = 8 << 10
"""Enough for the longest key in a line of ``--failed``, with every byte escaped."""


def text_encoding(name: str) -> str:
    """Validate the value of ``--encoding``."""
    try:
        "a".encode(name)
    except LookupError:
        raise click.BadParameter(
            f"{name} is not a known encoding; examples are utf-8, utf-16, cp1252, cp1251 and shift_jis"
        ) from None
    return name


@click.command("import")
@click.argument("source", type=UserPath(exists=True, allow_dash=True), metavar="FILE|DIR|-")
@single_option("--prefix", default="", metavar="TEXT", help="Prepend this to each key.")
@click.option(
    "--confirm-prefix",
    "confirmed_prefixes",
    multiple=True,
    metavar="PREFIX",
    help="Prepend this --prefix although the keys already begin with it, as those of an export do.",
)
@exclude_option
@click.option(
    "--dry-run",
    is_flag=True,
    help="Print each key and the start of its value, and check their sizes against the default limits; "
    "needs no cluster.",
)
@click.option(
    "--ttl",
    type=seconds_within(click.FloatRange(0, min_open=True)),
    metavar="SECONDS",
    help="The TTL in seconds for records that have no ttl_seconds. A ttl_seconds of -1 means permanent.",
)
@click.option(
    "--lease-ttl",
    type=seconds_within(click.FloatRange(0, min_open=True)),
    metavar="SECONDS",
    help="The TTL in seconds for keys that had a lease in etcd. Without this or --ttl, they are not imported.",
)
@single_option(
    "--key-field",
    remedy="choose one field that is unique",
    default="key",
    show_default=True,
    metavar="NAME",
    help="The field or column of keys.",
)
@click.option(
    "--value-field", default="value", show_default=True, metavar="NAME", help="The field or column of values."
)
@click.option(
    "--ttl-field",
    default="ttl_seconds",
    show_default=True,
    metavar="NAME",
    help="The field or column of TTLs, in seconds; none ignores all such fields, as in a table of DNS records.",
)
@click.option(
    "--encoding",
    type=text_encoding,
    metavar="NAME",
    help="The file's encoding, such as cp1252 (Excel) or utf-16 (Windows PowerShell).  [default: UTF-8]",
)
@click.option("--quoting", type=click.Choice(list(QUOTINGS)), help="How a table quotes its cells.")
@click.option(
    "--format",
    type=click.Choice(["records", "object", "env", "properties"]),
    help="How to read an ambiguous file: as records, as a JSON object whose members are the keys, as .env, or as "
    "Java .properties.",
)
@click.option(
    "--values",
    type=click.Choice(["plain", "base64"]),
    help="Whether the value field is base64. By default it is for etcd, Consul and records that say so.",
)
@click.option(
    "--failed",
    "failed_path",
    type=UserPath(dir_okay=False, path_type=Path),
    metavar="PATH",
    help="Write the records that failed or have an unknown outcome to this file, as JSON lines. "
    "Only you can read a new file.",
)
@target_options
def import_command(
    source: str, prefix: str, excluded: tuple[str, ...], dry_run: bool, failed_path: Path | None, **options: Any
) -> int:
    r"""Import a directory, JSON, CSV, TSV, .env, .properties, or a dump of etcd, Consul or Redis.

    Each regular file of a directory is stored under its relative path. A file, or standard input,
    holds records with a key and a value; its format is detected, and it may be gzipped. Use the fields
    key_base64 and value_base64 for binary data. If a key occurs twice, the last value wins.

    A record that cannot be stored does not stop the others; a cluster that cannot be reached does.
    The import also stops if it cannot find the next record (after an unclosed quote, a truncation or
    an oversized row), and after 100,000 failures. The first 20 failures are named by key or line.
    Importing again is safe.

    Records: Field names are case-insensitive. A JSON value that is not a string is stored as JSON
    text, and null is refused. The value is decoded from base64 if the record has a field such as
    "base64": true or "encoding": "base64". A JSON array and an etcd dump may have any size. Each
    member of a single JSON object becomes a key, unless the object only wraps a list of records; on
    one line, it needs a .json name or --format object. The pages of an HTTP list are such wrappers.

    TTLs: A record without a TTL or -1 fails if another field may hold a TTL: one that is named like
    ttl or ttl_ms, or a number in one such as expires_in or expiration, or in one that --ttl-field
    misspells. If a table lacks the column of --ttl-field, any unknown number may be one. Name that
    field with --ttl-field, or pass --ttl-field none. A date, as in expires_at, is skipped like any
    unknown field.

    Prefixes: Nothing is stored if all keys already begin with --prefix, or with the word in which it
    ends, unless --confirm-prefix repeats it. The first 10,000 records or 32 MiB decide. The keys of
    locks are skipped, and those of state machines fail.

    Tables: The header may follow title rows. Cells are delimited by commas, tabs, semicolons or |,
    and a cell that contains the delimiter must be quoted. For \" inside a quoted cell, give
    --quoting backslash.

    Dumps: Base64 is decoded, and empty values are kept. Revisions and Consul's flags are not
    imported. The response of Consul's /v1/kv/?recurse works too. A Consul dump without the field
    flags needs --values base64. If it has the field Session, a warning names each key that a
    session holds.

    .env files: A leading "export" is ignored, and # starts a comment at the start of a line or after
    a space. A name consists of letters, digits and _./-. Quoted values may span lines. Double quotes
    support \n, \r, \t, \", \\ and \$. Single quotes are literal, except that \' inside a value and
    the shell's '\'' are apostrophes. References such as ${HOME}, backticks and other escapes are
    stored as written, with a warning that names the key. For .env and .properties, --dry-run names
    the values in which it has decoded an escape.

    Directories: A mounted ConfigMap or Secret of Kubernetes is read under the names that ls shows,
    although those are links.

    Encodings: A record that cannot be decoded fails. A NUL character stops the import, because it
    usually means UTF-16; to store one, use base64 or JSON's \u0000. Ambiguous input, such as unusual
    quotes or a TTL of 3,600, is refused with its line and the remedy.
    """
    target = None if dry_run else target_of(options["endpoints"], options["timeout_seconds"])
    roles = field_roles(options["key_field"], options["value_field"], options["ttl_field"])
    ttl_field_source = click.get_current_context().get_parameter_source("ttl_field")
    reading = FileReading(
        roles,
        options["encoding"],
        options["quoting"],
        format=options["format"],
        values=options["values"],
        lease_seconds=options["lease_ttl"] or options["ttl"],
        is_ttl_field_stated=ttl_field_source is not click.core.ParameterSource.DEFAULT,
    )
    is_directory = source != "-" and Path(source).is_dir()
    files = sorted(files_below(Path(source), excluded, reading.warnings)) if is_directory else None
    if files:
        files = _without_own_output(files, failed_path, reading.warnings)
    _refuse_overwriting(source, failed_path)
    if failed_path is not None:
        _open_failures(failed_path).close()  # Fail before importing anything if this file is not writable.
    started, interrupted = time.monotonic(), False
    may_pause = not dry_run and _is_pipe(source)
    with _records(source, files, reading, may_pause) as (found, bytes_total):
        records, start = without_excluded(found, excluded, reading.warnings), bytes_of(prefix, is_base64=False)
        if prefix and prefix not in options["confirmed_prefixes"]:
            records = refusing_doubled_prefix(records, start)
        task = Import(prepared(records, start, options["ttl"], reading.warnings), may_pause=may_pause)
        if target is None:
            task.dry_run(_preview)
        else:
            with progress("importing", bytes_total) as task.advance:
                try:
                    with_router(target, task.run, is_administrative=False, backend="asyncio")
                except* KeyboardInterrupt:
                    interrupted = True
    if failed_path is not None:
        _write_failures(task, failed_path)
    if interrupted:
        return _report_interruption(task)
    if isinstance(task.stopped, UnreadableSource) and not task.records_read:
        print(f"error: {_named(source)}: {task.stopped}", file=sys.stderr)
        return EXIT_USAGE
    _report_work(task, None if dry_run else time.monotonic() - started)
    read_as = ", ".join(filter(None, [reading.origin or reading.detected_format, reading.encoding]))
    print_done(f"read {_named(source)} as {read_as}")
    print_warnings(reading.warnings)
    return _report_failures(task, "would be written" if dry_run else "written")


def _is_pipe(source: str) -> bool:
    mode = os.stat(0 if source == "-" else source).st_mode
    return not (stat.S_ISREG(mode) or stat.S_ISDIR(mode))


def _refuse_overwriting(source: str, failed_path: Path | None) -> None:
    """Raise ``click.UsageError`` if ``--failed`` may be the source."""
    if failed_path is not None and file_id(failed_path) is not None:
        refuse_overwriting_certificates(failed_path)
        # The file behind a pipe is unknown, so only a file that is certainly no input may be replaced then.
        may_be_piped = _is_pipe(source) and not is_same_file(failed_path, STANDARD_OUTPUT)
        if is_same_file(failed_path, input_file(source)) or (may_be_piped and not _is_failure_list(failed_path)):
            raise click.UsageError(f"--failed {failed_path} may overwrite the file to import: name a new file")


def _without_own_output(
    files: list[tuple[str, Path]], failed_path: Path | None, warnings: ImportWarnings
) -> list[tuple[str, Path]]:
    """Leave out this command's new log and its list of failures. Raises ``click.UsageError`` if one may be data."""
    log, failures = file_id(STANDARD_OUTPUT), file_id(failed_path) if failed_path else None
    outputs = {log, failures} - {None}
    own = {name: path for name, path in files if file_id(path) in outputs} if outputs else {}
    for name, path in own.items():
        if path.stat().st_size and not (file_id(path) == failures and _is_failure_list(path)):
            raise click.UsageError(f"the output would change {_named(name)}: unless it is to be imported, --exclude it")
        warnings.add("left out: this command's own output", os.fsencode(name))
    return [(name, path) for name, path in files if name not in own]


def _is_failure_list(path: Path) -> bool:
    """Returns whether the file is empty, or was written by ``--failed``."""
    with path.open("rb") as file:
        line = file.readline(_FAILURE_LINE_BYTES)
    return not line or b'"outcome": ' in line


def _open_failures(path: Path) -> BinaryIO:
    return open(path, "wb", opener=partial(os.open, mode=0o600))


@contextmanager
def _records(
    source: str, files: Sequence[tuple[str, Path]] | None, reading: FileReading, may_pause: bool
) -> Iterator[tuple[Iterator[Record | BadRecord], int | None]]:
    """Yield an iterator over the records of ``source``, and their approximate total size in bytes (None if unknown)."""
    if files is not None:
        reading.detected_format, reading.encoding = "a directory", None
        yield records_of_directory(files), sum(path.stat().st_size for _, path in files)
        return
    with open(0 if source == "-" else source, "rb", closefd=source != "-") as file:
        size = 0 if source.endswith(".gz") else os.fstat(file.fileno()).st_size
        yield (
            records_of_file(io.BufferedReader(Pipe(file.fileno())) if may_pause else file, reading, source),
            size or None,
        )


def _named(source: str) -> str:
    return "standard input" if source == "-" else shown(os.fsencode(source))


def _preview(key: bytes, value: bytes, ttl_seconds: float | None) -> None:
    more = f"... ({len(value)} bytes)" if len(value) > _PREVIEW_BYTES else ""
    expiry = "" if ttl_seconds is None else f"\tfor {ttl_seconds:.15g} s"
    # Backslashes are doubled, so that a tab does not look like the "\t" in a Windows path.
    cells = (shown(data.replace(b"\\", b"\\\\")) for data in (key, value[:_PREVIEW_BYTES]))
    print("\t".join(cells) + more + expiry)


def _write_failures(task: Import, path: Path) -> None:
    try:
        with _open_failures(path) as file:
            escape_if_terminal(file).write(b"".join(task.failure_lines()))
    except OSError as error:  # Continue, because the result of the import must still be reported.
        print(f"error: the keys that failed are not in {path}: {line_of(error)}", file=sys.stderr)


def _report_interruption(task: Import) -> int:
    not_written = task.count(NOT_WRITTEN)
    print(
        f"error: interrupted: {task.written} written, {not_written} not written, "
        f"{task.records_read - task.written - not_written} unknown; importing again is safe",
        file=sys.stderr,
    )
    return EXIT_INTERRUPTED


def _report_work(task: Import, seconds: float | None) -> None:
    amount = f"{keys_in_words(task.written)}, {size_in_words(task.bytes_written)}"
    if seconds is None:
        print_done(f"would write {amount}")
    else:
        print_done(f"written {amount}, in {seconds:.1f} s ({size_in_words(round(task.bytes_written / seconds))}/s)")


def _report_failures(task: Import, written: str) -> int:
    for what, (outcome, reason) in list(task.failures.items())[:NAMED_MAX]:
        name = shown(what) if isinstance(what, bytes) else f"line {what[0]}"
        print(f"{outcome}: {name}: {reason}", file=sys.stderr)
    if len(task.failures) > NAMED_MAX:
        print(f"... and {len(task.failures) - NAMED_MAX} more (--failed PATH writes all of them)", file=sys.stderr)
    if not task.failures and task.stopped is None:
        return 0
    parts = [f"{task.written} {written}", f"{task.count(NOT_WRITTEN)} not written", f"{task.count(UNKNOWN)} unknown"]
    if task.stopped is not None:
        parts.append(f"nothing sent after record {task.records_read}: {line_of(task.stopped)}")
    print(f"error: incomplete import: {', '.join(parts)}", file=sys.stderr)
    return task.exit_code or (EXIT_USAGE if isinstance(task.stopped, UnreadableSource) else EXIT_REFUSED)
