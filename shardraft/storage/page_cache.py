"""Has a start read what the disk holds, and not what the kernel remembers of it.

A page that could not be written stays in the page cache and is marked clean. The sync that failed says so once; after
that reads show the page, syncs succeed, and on ext4 even what is written to it later may never reach the disk. All of
that ends when the page cache lets go of the file, so a start has it do that before it believes anything.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.storage.directory import LOCK_NAME
from shardraft.storage.environment import explain_failure

_NEVER_BELIEVED: Final = frozenset({LOCK_NAME, "lock.mdb"})
"""Locks mean something to running processes only: a write to them that failed keeps nobody from starting."""

_FS_IOC_FIEMAP: Final = 0xC020660B
_FIEMAP: Final = struct.Struct("=QQIII4x")
_EXTENT: Final = struct.Struct("=Q8xQ16xI12x")
_EXTENTS_AT_ONCE: Final = 16
_EXTENT_DELALLOC: Final = 0x4


def drop_cached(*directories: Path) -> None:
    """Sync every file that lies in these directories, and their names, and have the next reads come from the disk.

    For whoever holds the lock, before anything is read that counts. What cannot be opened is skipped: whoever reads it
    next says why. Raises ``StorageError`` when a sync fails.
    """
    for directory in directories:
        try:
            with os.scandir(directory) as found:
                paths = [Path(one) for one in found if one.is_file() and one.name not in _NEVER_BELIEVED]
        except OSError:
            continue
        for path in (*sorted(paths), directory):
            _drop(path)


def _drop(path: Path) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return
    try:
        os.fsync(descriptor)  # First: pages that are not written yet are not let go of.
        if not path.is_dir():
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            _clear_lost_writes(path, descriptor)
    except OSError as error:
        raise StorageError(explain_failure(path, error)) from error
    finally:
        os.close(descriptor)


def _clear_lost_writes(path: Path, descriptor: int) -> None:
    """Put zeros where the first write to a block failed and ext4 now fails each read, until it is mounted again.

    Zeros are what it would show then. This is no bad sector, which may have held what was acknowledged: although the
    file was just synced, the file system says that these blocks have no place on the disk.
    """
    block_bytes = os.fstatvfs(descriptor).f_frsize
    for start, end in list(_unplaced(descriptor)):
        for at in range(start, end, block_bytes):
            try:
                os.pread(descriptor, 1, at)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                with path.open("r+b", buffering=0) as file:
                    os.pwrite(file.fileno(), bytes(min(block_bytes, end - at)), at)
                    os.fsync(file.fileno())


def _unplaced(descriptor: int) -> Iterator[tuple[int, int]]:
    """The ranges of a file that were written and have no place on the disk; none where the file system does not say."""
    at, size = 0, os.fstat(descriptor).st_size
    while at < size:
        question = _FIEMAP.pack(at, size - at, 0, 0, _EXTENTS_AT_ONCE) + bytes(_EXTENTS_AT_ONCE * _EXTENT.size)
        try:
            answer = fcntl.ioctl(descriptor, _FS_IOC_FIEMAP, question)
        except OSError:
            return
        count = _FIEMAP.unpack_from(answer)[3]
        for start, length, flags in list(_EXTENT.iter_unpack(answer[_FIEMAP.size :]))[:count]:
            at = start + length
            if flags & _EXTENT_DELALLOC:
                yield start, min(at, size)
        if count < _EXTENTS_AT_ONCE:
            return
