"""Preallocation, the page cache and file limits on Linux and macOS."""

from __future__ import annotations

import errno
import os
import resource
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_MACOS_OPEN_MAX: Final = 10_240
_PREFETCH_BYTES_MAX: Final = 128 << 10
"""Linux may ignore the rest of a larger request."""


def write_parts(descriptor: int, parts: tuple[bytes, ...], offset: int) -> int:
    """Write like ``os.pwritev``, which Python builds for macOS 10 lack. Returns the number of bytes written."""
    if hasattr(os, "pwritev"):
        return os.pwritev(descriptor, parts, offset)
    return os.pwrite(descriptor, b"".join(parts), offset)


def allocate(descriptor: int, size: int) -> None:
    """Extend a new file to ``size`` zero bytes. This also reserves the disk space, where the system can."""
    if sys.platform == "linux" and hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            # glibc emulates the call on a file system that lacks it, but musl does not.
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
                raise
    os.ftruncate(descriptor, size)


def drop_cached_pages(descriptor: int) -> None:
    """Evict a synced file from the page cache, where the system allows that."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def open_for_prefetching(path: Path) -> int | None:
    """Open a file whose reads have no readahead. Returns None if that fails, or if the system cannot ``prefetch``."""
    if sys.platform == "linux" and hasattr(os, "posix_fadvise"):
        with suppress(OSError):
            descriptor = os.open(path, os.O_RDONLY)
            with suppress(OSError):
                os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_RANDOM)
            return descriptor
    return None


def prefetch(descriptor: int, start: int, end: int) -> None:
    """Start reading these bytes of a file from ``open_for_prefetching`` into the page cache."""
    if sys.platform == "linux":
        for at in range(start, end, _PREFETCH_BYTES_MAX):
            os.posix_fadvise(descriptor, at, min(_PREFETCH_BYTES_MAX, end - at), os.POSIX_FADV_WILLNEED)


def count_open_files() -> int:
    """Return the number of open descriptors. Where the system does not list them, assume the standard streams."""
    try:
        return len(os.listdir("/dev/fd")) - 1  # The listing includes its own descriptor.
    except OSError:
        return 3


def raise_open_files_limit(wanted: int) -> int:
    """Raise the soft limit on open files towards ``wanted``. Returns the resulting limit, capped at ``wanted``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    allowed = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if sys.platform == "darwin":  # macOS reports no hard limit, but may reject a value above OPEN_MAX.
        allowed = max(soft, min(allowed, _MACOS_OPEN_MAX))
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed
