"""Converts between a directory tree and records. The key of each file is its relative path."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from shardraft.bulk.records import ImportWarnings, Record
from shardraft.errors import InvalidArgument, TooLarge

FILE_BYTES_MAX: Final = 16 << 20
"""A larger file is rejected without being read, because its value could not fit into a frame."""
EXCLUDED: Final = "left out: by --exclude"
_BAD_NAME: Final = (errno.EEXIST, errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ)


def is_excluded(path: str, patterns: Sequence[str]) -> bool:
    """Returns whether a pattern matches ``path``, one of its parent directories, or one of its components."""
    names = path.split("/")
    parts = [*names, *("/".join(names[:end]) for end in range(2, len(names) + 1))]
    plain = (pattern.removeprefix("./").removeprefix("**/").rstrip("/") for pattern in patterns)
    return any(fnmatchcase(part, pattern) for pattern in plain for part in parts)


def files_below(directory: Path, excluded: Sequence[str], warnings: ImportWarnings) -> Iterator[Path]:
    """Yield every regular file below ``directory`` that is not excluded.

    Raises ``OSError`` if a subdirectory cannot be listed, because an import that skipped it would appear complete.
    """
    waiting = [""]
    while waiting:
        parent = waiting.pop()
        entries = sorted(os.scandir(directory / parent), key=lambda entry: entry.name)
        if parent and not entries:
            warnings.add("left out: empty directories", os.fsencode(parent))
        for entry in entries:
            name = parent + entry.name
            if is_excluded(name, excluded):
                warnings.add(EXCLUDED, os.fsencode(name))
            elif entry.is_symlink():
                warnings.add("left out: symlinks", os.fsencode(name))
            elif entry.is_dir():
                waiting.append(f"{name}/")
            elif entry.is_file():
                yield directory / name
            else:
                warnings.add("left out: pipes, sockets and devices", os.fsencode(name))


def records_of_directory(directory: Path, paths: Iterable[Path]) -> Iterator[Record]:
    """Yield a record for each of ``paths``, reading the files lazily. The key is the path relative to ``directory``."""
    for path in paths:
        key = os.fsencode(path.relative_to(directory).as_posix())
        try:
            size = path.stat().st_size
            if size > FILE_BYTES_MAX:
                yield Record(key, TooLarge(f"a file of {size} bytes exceeds the limit of {FILE_BYTES_MAX}"))
            else:
                yield Record(key, path.read_bytes())
        except OSError as error:
            yield Record(key, InvalidArgument(f"the file cannot be read: {error.strerror}"))


def write_file(directory: Path, name: bytes, value: bytes) -> bool:
    """Create the file ``name`` below ``directory``.

    Returns False if ``name`` is not a valid relative path, or conflicts with an existing file or directory.
    """
    if not _is_relative_path(name):
        return False
    path = directory / os.fsdecode(name)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("xb") as file:
            file.write(value)
    except OSError as error:
        if error.errno not in _BAD_NAME:
            raise
        return False
    return True


def make_directory(directory: Path, name: bytes) -> bool:
    """Create the directory ``name`` below ``directory``, unless it exists. Returns False as ``write_file`` does."""
    if name and not _is_relative_path(name.removesuffix(b"/")):
        return False
    try:
        (directory / os.fsdecode(name)).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        if error.errno not in _BAD_NAME:
            raise
        return False
    return True


def _is_relative_path(name: bytes) -> bool:
    return b"\0" not in name and not {b"", b".", b".."} & set(name.split(b"/"))
