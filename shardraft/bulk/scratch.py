"""A temporary database, in which a command sorts or keeps more keys than fit in memory."""

from __future__ import annotations

import os
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote

from shardraft.errors import StorageError

CACHE_BYTES_MAX: Final = 16 << 20
"""The part of a scratch database that stays in memory. The rest is in a temporary file."""


@contextmanager
def scratch_database(directory: Path | None = None) -> Iterator[sqlite3.Connection]:
    """Yield an empty database, whose file is in ``directory``, or else in the system's temporary directory.

    The file is private, and is unlinked at once, so even a killed command leaves no values on disk.
    """
    try:
        with closing(sqlite3.connect("")) if directory is None else _connect_in(directory) as database:
            database.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
            database.execute(f"PRAGMA cache_size = -{CACHE_BYTES_MAX >> 10}")
            yield database
    except sqlite3.OperationalError as error:
        if not error.sqlite_errorname.startswith(("SQLITE_FULL", "SQLITE_IOERR", "SQLITE_CANTOPEN")):
            raise
        remedy = "set TMPDIR to a disk with free space" if directory is None else f"free space in {directory}"
        raise StorageError(f"cannot write a temporary file ({error}): {remedy}") from error


@contextmanager
def _connect_in(directory: Path) -> Iterator[sqlite3.Connection]:
    descriptor, name = tempfile.mkstemp(prefix=".shardraft-", dir=directory)
    with ExitStack() as stack:
        stack.callback(Path(name).unlink, missing_ok=True)
        os.close(descriptor)
        # No other process opens the file, and some network file systems refuse SQLite's locks.
        database = stack.enter_context(closing(sqlite3.connect(f"file:{quote(os.fsencode(name))}?nolock=1", uri=True)))
        with suppress(PermissionError):  # Windows deletes only closed files.
            os.unlink(name)
        yield database
