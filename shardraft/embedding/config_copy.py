"""The copy of the configuration file with which an embedded host last started.

The file itself often belongs to one release of the application, which is deleted while the host keeps running.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from shardraft.embedding.deferred_log import warn
from shardraft.embedding.directory import Directory
from shardraft.errors import InvalidArgument
from shardraft.platform.durable import replace_file


def save_copy(directory: Directory, arguments: list[str]) -> None:
    """Copy the file that the host's ``arguments`` name, if it is valid. Without such an argument, the copy is empty."""
    path = next((each.removeprefix("--config=") for each in arguments if each.startswith("--config=")), None)
    contents = _contents(path)
    if contents is not None and contents != _contents(directory.config_copy) and not _why_invalid(path):
        with suppress(OSError):  # A host must also start on a full disk.
            replace_file(directory.config_copy, contents, 0o666)


def path_for_restart(directory: Directory, path: str | None) -> str | None:
    """Return ``path``, or the path of the copy if ``path`` names no valid file."""
    copy, contents = str(directory.name / directory.config_copy.name), _contents(directory.config_copy)
    if path is None:
        return copy if contents else None
    if contents is None:
        return path
    if reason := _why_invalid(path):
        warn(
            "the host in %s restarts with its former configuration, because config is invalid: %s",
            *(directory.name, reason),
        )
    return copy if reason or not os.path.exists(path) else path


def describe_difference(directory: Directory, first_path: str | None, path: str | None) -> str:
    """Return how the file at ``path`` differs from the running host's configuration, or "" if it does not.

    If the copy could not be saved, the file of the first user, at ``first_path``, stands in for it.
    """
    has_copy = directory.config_copy.exists()
    if (contents := _contents(path)) is None:
        return f"config={path!r} cannot be read"
    if contents != _contents(directory.config_copy if has_copy else first_path):
        return f"config={path!r} has other contents"
    return ""


def _why_invalid(path: str | None) -> str:
    if path is not None and os.path.isfile(path):
        from shardraft.server.startup.config_file import (
            read_config,  # Imported late, because most programs never need it.
        )

        try:
            read_config(Path(path))
        except InvalidArgument as error:
            return str(error)
    return ""


def _contents(path: str | Path | None) -> bytes | None:
    if path is None:
        return b""
    with suppress(OSError):
        if os.path.isfile(path):  # Reading a pipe would take its contents from the host.
            return Path(path).read_bytes()
    return b"" if path == os.devnull else None
