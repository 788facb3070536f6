"""Recognizes a file that is mounted without its directory, as by ``docker run -v FILE:FILE`` or a ``subPath``.

Such a mount is bound to the file's inode. Tools update a file by renaming a new one over it, so the mount keeps showing
the old content, and nothing fails.
"""

from __future__ import annotations

import os
import re
from functools import lru_cache
from pathlib import Path
from typing import Final

_REMEDY: Final = "mount the directory instead"
_MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_CACHED_FILES_MAX: Final = 64


def mount_warning(label: str, *paths: Path) -> str:
    """Return a warning if some of ``paths`` are mounted alone, or else "". ``label`` names their kind."""
    replaced = [path for path in paths if is_replaced(path)]
    if replaced:
        return f"the {_subject(label, replaced)} mounted alone, so this process has missed a replacement: {_REMEDY}"
    mounted = [path for path in paths if _is_mounted_alone(path)]
    if mounted:
        return f"the {_subject(label, mounted)} mounted alone, so this process would miss a replacement: {_REMEDY}"
    return ""


def _subject(label: str, paths: list[Path]) -> str:
    return f"{label} {paths[0]} is" if len(paths) == 1 else f"{label}s {', '.join(map(str, paths))} are"


def is_replaced(path: Path) -> bool:
    """Return whether ``path`` still leads to a file that was replaced or deleted in its own directory."""
    try:
        first = path.stat()
        if first.st_nlink:
            return False
        # An ordinary file can be replaced between the lookup of its name and the reading of its status.
        second = path.stat()
    except OSError:
        return False
    return second.st_nlink == 0 and os.path.samestat(first, second)


def _is_mounted_alone(path: Path) -> bool:
    try:
        status = path.stat()
    except OSError:
        return False
    return _is_mount_point(path, status.st_dev, status.st_ino)


@lru_cache(_CACHED_FILES_MAX)
def _is_mount_point(path: Path, device: int, inode: int) -> bool:
    """Search the mount table, which can be long. ``device`` and ``inode`` invalidate the cache when a mount changes.

    ``os.path.ismount`` compares devices, and so misses a file that is mounted from the same file system.
    """
    try:
        table = _MOUNT_TABLE.read_bytes()
    except OSError:  # Only Linux has the table.
        return False
    escaped = re.sub(rb"[ \t\n\\]", lambda found: b"\\%03o" % ord(found[0]), os.fsencode(os.path.realpath(path)))
    return any(line.split(b" ")[4:5] == [escaped] for line in table.split(b"\n"))
