"""Syncs, and the atomic replacement of a file."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, Final

try:
    _fcntl: Any = import_module("fcntl")
except ImportError:  # Windows.
    _fcntl = None

_FULL_SYNC: Final[int | None] = getattr(_fcntl, "F_FULLFSYNC", None)
"""The macOS ``fcntl`` command that flushes the drive's cache, or None on other systems.

On macOS, ``fsync`` and ``O_DSYNC`` leave the data in that cache.
"""


def sync(descriptor: int) -> None:
    """Make a file or directory durable."""
    os.fsync(descriptor)
    flush_drive_cache(descriptor)


def flush_drive_cache(descriptor: int) -> None:
    """Flush the drive's cache on macOS, so that an earlier ``fsync`` or ``O_DSYNC`` write is durable.

    Does nothing on Linux, where ``fsync`` and ``O_DSYNC`` already flush that cache.
    """
    if _FULL_SYNC is not None:
        try:
            _fcntl.fcntl(descriptor, _FULL_SYNC)
        except OSError as error:
            # Network file systems do not support F_FULLFSYNC.
            if error.errno not in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL):
                raise


def flush_drive_cache_at(path: Path) -> None:
    """Call ``flush_drive_cache`` on a file that a library has synced through its own descriptor."""
    if _FULL_SYNC is not None:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            flush_drive_cache(descriptor)
        finally:
            os.close(descriptor)


def sync_directory(path: Path) -> None:
    """Make the creation, renaming and deletion of a directory's files durable. Windows has no such call."""
    if sys.platform != "win32" and hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)


def rename_file(source: Path, target: Path) -> None:
    """Rename a file and sync the target's directory. The source's directory is not synced if it is a different one."""
    source.rename(target)
    sync_directory(target.parent)


@contextmanager
def replacing(
    path: Path, mode: int = 0o600, temporary_prefix: str | None = None, *, is_unnamed: bool = False
) -> Iterator[BinaryIO]:
    """Yield a file that durably replaces ``path`` if the block succeeds. A crash leaves the old or the new content.

    The umask applies to ``mode``. The temporary file is ``NAME.tmp``, so that the next attempt removes what a crash
    has left. Where several processes may write ``path``, ``temporary_prefix`` gives each a file of its own.
    With ``is_unnamed``, the file gets that name only once it is complete, if the system allows that.
    """
    if temporary_prefix is None:
        temporary = path.with_name(f"{path.name}.tmp")
        temporary.unlink(missing_ok=True)
    else:
        temporary = path.with_name(temporary_prefix + os.urandom(6).hex())
    try:
        unnamed = _open_unnamed(path.parent, mode) if is_unnamed else None
        with unnamed or open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            sync(file.fileno())
            if unnamed is not None:
                # An absolute path ignores the descriptor, but without one Python would link the symbolic link itself.
                os.link(file.name, temporary, src_dir_fd=file.fileno())
        temporary.replace(path)
    except BaseException as error:
        with suppress(OSError):
            temporary.unlink()
        if isinstance(error, OSError) and error.filename in (temporary, str(temporary)):
            error.filename = str(path)
        raise
    try:
        sync_directory(path.parent)
    except OSError as error:
        # A drop box cannot be opened, and some shared folders cannot sync. A host's own directory is neither, because
        # creating it calls ``sync_directory``.
        if error.errno not in (errno.EACCES, errno.EINVAL):
            raise


def _open_unnamed(directory: Path, mode: int) -> BinaryIO | None:
    """Create a file that only /proc names, so that a killed process leaves nothing. Returns None if that fails."""
    if sys.platform == "linux" and os.path.isdir("/proc/self/fd"):
        with suppress(OSError):
            descriptor = os.open(directory, os.O_TMPFILE | os.O_WRONLY, mode)
            return open(f"/proc/self/fd/{descriptor}", "wb", opener=lambda _name, _flags: descriptor)
    return None


def replace_file(path: Path, content: bytes, mode: int = 0o600, temporary_prefix: str | None = None) -> None:
    """Write ``content`` through ``replacing``."""
    with replacing(path, mode, temporary_prefix) as file:
        file.write(content)
