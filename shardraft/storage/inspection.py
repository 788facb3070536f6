"""Checks that run before an LMDB environment is opened, because opening a corrupt one can crash the process.

LMDB maps its file into memory. Reading a page beyond the end of a truncated file causes SIGBUS, and a page of zeros
fails an assertion in the library (SIGABRT). A file of length zero opens as an *empty database*, so the host would
silently lose its data. Two checks therefore come first:

- ``inspect_data_file`` reads the two meta pages without mapping the file (0.1 ms). It rejects a file that is missing,
  empty, overwritten, or written by an incompatible LMDB version.
- ``dry_run`` reads the environment in a child process, and rejects it if the child fails. That takes about 50 ms plus
  0.5 us per record, so it runs only if the file is shorter than its meta page states. A short file may still be intact,
  because LMDB does not write pages that a transaction allocated at the end of the file and freed again.

A file of full length cannot cause SIGBUS. Corruption inside it is detected by ``state.pages``, and by each record's
checksum when the record is read.

``drop_cached`` makes sure that startup reads the files from the disk and not from the page cache.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.platform import durable, files
from shardraft.platform.processes import child_environment
from shardraft.storage.directory import LOCK_NAME
from shardraft.storage.environment import explain_failure

DATA_NAME: Final = "data.mdb"
REPLACE_HOST: Final = (
    "do not start this host from it, since what it voted and acknowledged may be lost; "
    "start it under a new host id with an empty data directory"
)

# The meta page of LMDB 0.9: a page header of 16 bytes, then MDB_meta (lmdb.h, mdb.c).
_MAGIC_AND_VERSION: Final = struct.Struct("<II")
_PAGE_BYTES: Final = struct.Struct("<I")
_LAST_PAGE_AND_TRANSACTION: Final = struct.Struct("<QQ")
_MAGIC: Final = 0xBEEFC0DE
_DATA_VERSION: Final = 1
_PAGE_HEADER_BYTES: Final = 16
_PAGE_BYTES_AT: Final = 40
_LAST_PAGE_AT: Final = 136
_META_BYTES: Final = 152
_PAGE_BYTES_MIN: Final = 256
_PAGE_BYTES_MAX: Final = 32_768

_LOCK_FILES: Final = frozenset({LOCK_NAME, "lock.mdb"})
"""The lock files, which ``drop_cached`` skips.

Their content matters only to running processes, so a failure to sync them must not prevent a start.
"""

_SYNC_THREADS: Final = 16

_FS_IOC_FIEMAP: Final = 0xC020660B
_FIEMAP: Final = struct.Struct("=QQIII4x")
_EXTENT: Final = struct.Struct("=Q8xQ16xI12x")
_EXTENTS_AT_ONCE: Final = 16
_EXTENT_DELALLOC: Final = 0x4


def inspect_data_file(environment: Path) -> bool:
    """Validate the meta pages of an environment's data file. Returns whether the file is as long as they state.

    If it is not, only ``dry_run`` can determine whether it was truncated. Raises ``StorageError``.
    """
    path = environment / DATA_NAME
    try:
        size = path.stat().st_size
        with path.open("rb") as file:
            head = file.read(2 * _PAGE_BYTES_MAX)
    except FileNotFoundError as error:
        raise StorageError(f"{path} is missing: {REPLACE_HOST}") from error
    except OSError as error:
        raise StorageError(
            f"{path} cannot be read ({error.strerror}): check the disk and the owner of the file"
        ) from error
    if size == 0:
        raise StorageError(f"{path} is empty (0 bytes), its contents were lost: {REPLACE_HOST}")
    page_bytes, last_page = _newest_meta(path, head)
    return size >= (last_page + 1) * page_bytes and size % page_bytes == 0


def _newest_meta(path: Path, head: bytes) -> tuple[int, int]:
    """Return the page size and the last page number from the meta page that LMDB would use: the more recent one."""
    if len(head) < _META_BYTES:
        raise StorageError(f"{path} was truncated to {len(head)} bytes: {REPLACE_HOST}")
    page_bytes: int = _PAGE_BYTES.unpack_from(head, _PAGE_BYTES_AT)[0]
    for at in (0, page_bytes):
        if not _PAGE_BYTES_MIN <= page_bytes <= _PAGE_BYTES_MAX or page_bytes & (page_bytes - 1):
            raise StorageError(f"{path} begins with garbage, its first page was overwritten: {REPLACE_HOST}")
        if at + _META_BYTES > len(head):
            raise StorageError(f"{path} was truncated to {len(head)} bytes: {REPLACE_HOST}")
        magic, version = _MAGIC_AND_VERSION.unpack_from(head, at + _PAGE_HEADER_BYTES)
        if magic != _MAGIC:
            raise StorageError(f"{path} begins with garbage, a meta page was overwritten: {REPLACE_HOST}")
        if version != _DATA_VERSION:
            raise StorageError(
                f"{path} has LMDB data version {version}, this program understands {_DATA_VERSION} (LMDB 0.9): "
                "start the program that wrote it"
            )
    metas = [_LAST_PAGE_AND_TRANSACTION.unpack_from(head, at + _LAST_PAGE_AT) for at in (0, page_bytes)]
    last_page, _ = max(metas, key=lambda meta: meta[1])
    return page_bytes, last_page


def dry_run(environment: Path) -> None:
    """Read the entire environment in a child process. Raises ``StorageError`` if the child fails or crashes."""
    finished = subprocess.run(
        [sys.executable, "-m", "shardraft.storage.verify", "."],
        cwd=environment,  # The path of a pinned directory is not valid in another program.
        env=child_environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if finished.returncode == 0:
        return
    path = environment / DATA_NAME
    if finished.returncode == -signal.SIGBUS:
        raise StorageError(f"{path} was truncated, pages that it needs are beyond its end: {REPLACE_HOST}")
    if finished.returncode in (-signal.SIGABRT, -signal.SIGSEGV):
        raise StorageError(f"{path} is damaged, reading it kills a process: {REPLACE_HOST}")
    reason = (finished.stderr.strip() or finished.stdout.strip() or f"exit code {finished.returncode}").splitlines()[-1]
    raise StorageError(f"{path} is damaged ({reason[:200]}): {REPLACE_HOST}")


def drop_cached(*directories: Path) -> None:
    """Sync these directories and their files, and evict the files from the page cache, so that reads go to the disk.

    When Linux fails to write a page, it leaves the page in the cache and marks it clean. Only one sync reports the
    error. Afterwards reads return the unwritten page, syncs succeed, and on ext4 even later writes to that page may
    never reach the disk. Eviction ends all of that, so startup does it before trusting any file.

    The caller must hold the directory lock. A file that cannot be opened is skipped, and its next reader reports the
    error. Raises ``StorageError`` if a sync fails.
    """
    everything: list[Path] = []
    for directory in directories:
        try:
            with os.scandir(directory) as found:
                paths = [directory / one.name for one in found if one.is_file() and one.name not in _LOCK_FILES]
        except OSError:
            continue
        everything += [*sorted(paths), directory]
    # The syncs are independent, and on a slow disk they are half of the time to start.
    with ThreadPoolExecutor(_SYNC_THREADS) as threads:
        list(threads.map(_drop, everything))


def _drop(path: Path) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return
    try:
        durable.sync(descriptor)  # Sync first, because the kernel does not evict dirty pages.
        if not path.is_dir():
            files.drop_cached_pages(descriptor)
            _clear_lost_writes(path, descriptor)
    except OSError as error:
        raise StorageError(explain_failure(path, error)) from error
    finally:
        os.close(descriptor)


def _clear_lost_writes(path: Path, descriptor: int) -> None:
    """Write zeros to each block whose first write failed, and which ext4 now refuses to read until it is remounted.

    After a remount such a block would read as zeros anyway. It cannot be a bad sector that held acknowledged data: the
    file was just synced, and the file system reports that the block was never allocated on disk.
    """
    block_bytes = os.fstatvfs(descriptor).f_frsize
    for start, end in list(_unallocated_ranges(descriptor)):
        for at in range(start, end, block_bytes):
            try:
                os.pread(descriptor, 1, at)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                with path.open("r+b", buffering=0) as file:
                    os.pwrite(file.fileno(), bytes(min(block_bytes, end - at)), at)
                    durable.sync(file.fileno())


def _unallocated_ranges(descriptor: int) -> Iterator[tuple[int, int]]:
    """Yield the byte ranges of a file that were written but have no blocks allocated on disk.

    Yields nothing if the file system does not support FIEMAP.
    """
    at, size = 0, os.fstat(descriptor).st_size
    while at < size and sys.platform == "linux":
        request = _FIEMAP.pack(at, size - at, 0, 0, _EXTENTS_AT_ONCE) + bytes(_EXTENTS_AT_ONCE * _EXTENT.size)
        try:
            reply = fcntl.ioctl(descriptor, _FS_IOC_FIEMAP, request)
        except OSError:
            return
        count = _FIEMAP.unpack_from(reply)[3]
        for start, length, flags in list(_EXTENT.iter_unpack(reply[_FIEMAP.size :]))[:count]:
            at = start + length
            if flags & _EXTENT_DELALLOC:
                yield start, min(at, size)
        if count < _EXTENTS_AT_ONCE:
            return
