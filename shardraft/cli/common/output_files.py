"""Replaces an output file atomically, while keeping its permissions and any symlink to it."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from shardraft.cli.common.escaping import escape_if_terminal
from shardraft.platform.durable import replacing


@contextmanager
def replace_on_success(path: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Yield a file that replaces ``path`` if the block succeeds. Pipes and devices are written directly.

    ``mode`` is for a new file.
    """
    if is_stream(path):
        with path.open("ab" if _is_descriptor(path) else "wb") as stream:
            yield escape_if_terminal(stream)
        return
    target = follow_links(path)
    old = target.stat() if target.exists() else None
    with replacing(target, mode if old is None else 0o600, f".{target.name[:50]}.", is_unnamed=True) as file:
        if old is not None:
            _copy_permissions(target, old, Path(file.name))
        yield file


def is_stream(path: Path) -> bool:
    """Returns whether ``path`` is a pipe, a device or an open descriptor, which must not be replaced."""
    return path.exists() and (_is_descriptor(path) or not path.is_file())


def _is_descriptor(path: Path) -> bool:
    """Returns whether ``path`` refers to an open descriptor, whose file the shell may have opened for appending."""
    return str(path).startswith(("/dev/std", "/dev/fd/", "/proc/self/fd/"))


def follow_links(path: Path) -> Path:
    """Return the path that a write to ``path`` would create or change. A rename to it keeps a symbolic link intact."""
    with suppress(FileNotFoundError):
        path.stat()  # This fails for a loop, and for a link that the kernel would refuse to follow.
    return path.resolve()


def _copy_permissions(source: Path, old: os.stat_result, partial: Path) -> None:
    if hasattr(os, "chown"):
        with suppress(OSError):  # Changing the group requires membership, and changing the owner requires root.
            os.chown(partial, -1, old.st_gid)
            os.chown(partial, old.st_uid, -1)
    shutil.copystat(source, partial)  # Includes access control lists on Linux.
    os.utime(partial)
    if partial.stat().st_gid != old.st_gid:  # The old group's access must not pass to a different group.
        partial.chmod(stat.S_IMODE(old.st_mode) & ~stat.S_IRWXG)
