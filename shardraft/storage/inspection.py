"""Looks at an environment before it is opened, because opening a damaged one can kill the process.

LMDB maps its file. Reading a page beyond the end of a truncated file is a SIGBUS, a page of zeros an
assertion of the library (SIGABRT), and a file of length zero opens as an *empty database*, which for a
voter is a second vote. So two steps come first:

1. ``inspect_data_file`` reads the two meta pages as a file (0.1 ms, nothing is mapped) and refuses what they
   rule out: no file, an empty one, garbage, another LMDB engine.
2. ``dry_run`` has a child process open and read the environment, and refuses what that dies of. It takes about 50 ms
   and 0.5 us per record, so it is done only when the file is shorter than
   its meta page allows: LMDB writes no page that a transaction allocated last and freed again, so a short
   file may be whole, and only a walk can tell. A file that is not short cannot raise SIGBUS, and damage
   inside is noticed by ``pages``, and by the checksum of each record when it is read.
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
from pathlib import Path
from typing import Final

from shardraft.errors import StorageError
from shardraft.platform import files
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

_NEVER_BELIEVED: Final = frozenset({LOCK_NAME, "lock.mdb"})
"""Locks mean something to running processes only: a write to them that failed keeps nobody from starting."""

_FS_IOC_FIEMAP: Final = 0xC020660B
_FIEMAP: Final = struct.Struct("=QQIII4x")
_EXTENT: Final = struct.Struct("=Q8xQ16xI12x")
_EXTENTS_AT_ONCE: Final = 16
_EXTENT_DELALLOC: Final = 0x4


def inspect_data_file(environment: Path) -> bool:
    """Check the file of an environment by its meta pages; True when it is as long as they say.

    False means that only a walk of its pages can tell whether it was truncated. Raises ``StorageError``.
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
    """The page size and the last page that the committed meta page names, as LMDB chooses it."""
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
    """Have a child process read the whole environment. Raises ``StorageError`` when it cannot, or dies of it."""
    finished = subprocess.run(
        [sys.executable, "-m", "shardraft.storage.verify", str(environment)],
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
    """Sync every file that lies in these directories, and their names, and have the next reads come from the disk.

    A page that could not be written stays in the page cache and is marked clean. The sync that failed says so once;
    after that reads show the page, syncs succeed, and on ext4 even what is written to it later may never reach the
    disk. All of that ends when the page cache lets go of the file, so a start has it do that before it believes
    anything.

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
        files.sync(descriptor)  # First: pages that are not written yet are not let go of.
        if not path.is_dir():
            files.drop_cached_pages(descriptor)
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
                    files.sync(file.fileno())


def _unplaced(descriptor: int) -> Iterator[tuple[int, int]]:
    """The ranges of a file that were written and have no place on the disk; none where the file system does not say."""
    at, size = 0, os.fstat(descriptor).st_size
    while at < size and sys.platform == "linux":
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
