"""Keeps a command from writing into a file that it reads."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final, TypeAlias

import click

from shardraft_router.endpoints import CERTIFICATES_VARIABLE

File: TypeAlias = str | os.PathLike[str] | int
"""A path, or an open descriptor."""

STANDARD_INPUT: Final = 0
STANDARD_OUTPUT: Final = 1


def file_id(file: File) -> tuple[int, int] | None:
    """Return what all names of a regular file share; None for an absent file, a pipe, a terminal or a directory."""
    try:
        status = os.stat(file)
    except (OSError, ValueError):
        return None
    return (status.st_dev, status.st_ino) if stat.S_ISREG(status.st_mode) else None


def is_same_file(first: File, second: File) -> bool:
    return (found := file_id(first)) is not None and found == file_id(second)


def input_file(name: str | os.PathLike[str]) -> File:
    """Return the file that a command reads for the argument ``name``, which may be "-"."""
    return STANDARD_INPUT if os.fspath(name) == "-" else name


def refuse_redirection_into(name: str | os.PathLike[str]) -> None:
    """Raise ``click.UsageError`` if standard output goes to the input ``name``.

    ``>>`` would damage the input. After ``>`` the shell has emptied it, and the command must not use it as it is now.
    """
    if is_same_file(STANDARD_OUTPUT, input_file(name)):
        what = "standard input" if os.fspath(name) == "-" else os.fspath(name)
        raise click.UsageError(f"standard output goes to {what}, which this command reads: redirect it to another file")


def refuse_overwriting_certificates(output: str | os.PathLike[str]) -> None:
    """Raise ``click.UsageError`` if ``output`` is a file with which this command authenticates."""
    if (folder := os.environ.get(CERTIFICATES_VARIABLE)) and file_id(output) is not None:
        from shardraft.tls.credentials import CERTIFICATE, KEY, TRUSTED  # Slow to import, and rarely needed.

        for name in (KEY, CERTIFICATE, TRUSTED):
            if is_same_file(output, Path(folder, name).expanduser()):
                raise click.UsageError(f"this command needs {name} of its certificates: write to another file")
