"""Keeps a data directory usable by its owner when root runs an offline command on it, such as ``restore``."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final

ROOT: Final = 0


def nearest_existing(path: Path) -> Path:
    """Return ``path`` or its closest existing ancestor, whose owner should own whatever is created at ``path``."""
    path = path.resolve()
    return next(each for each in (path, *path.parents) if each.exists())


def inherit_owner(directory: Path, path: Path) -> None:
    """Give the owner and group of ``directory`` to root's files at and below ``path``, and to the directories between.

    Does nothing unless this process runs as root and ``directory`` belongs to another user. That user controls the
    contents, so symlinks and files with several links are skipped: they may lead to root's own files elsewhere.
    Raises ``OSError``.
    """
    owner = directory.stat()
    if os.geteuid() != ROOT or owner.st_uid == ROOT:
        return
    _give(os.open(directory, os.O_RDONLY | os.O_DIRECTORY), path.relative_to(directory).parts, owner)


def _give(descriptor: int, parts: tuple[str, ...], owner: os.stat_result) -> None:
    """Change the owner of an open file and close it. In a directory, continue along ``parts``, or with all entries."""
    try:
        status = os.fstat(descriptor)
        is_directory = stat.S_ISDIR(status.st_mode)
        if status.st_uid == ROOT and (is_directory or status.st_nlink == 1):
            os.fchown(descriptor, owner.st_uid, owner.st_gid)
        if not is_directory:
            return
        with os.scandir(descriptor) as entries:
            names = [
                each.name
                for each in entries
                if (each.name == parts[0] if parts else each.name != "lost+found")
                and (each.is_dir(follow_symlinks=False) or each.is_file(follow_symlinks=False))
            ]
        for name in names:
            _give(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=descriptor), parts[1:], owner)
    finally:
        os.close(descriptor)
