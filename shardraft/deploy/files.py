"""Atomic, durable writes of the small files of a deployment."""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from shardraft.platform.durable import replacing

PUBLIC: Final = 0o644
PRIVATE: Final = 0o600
TEMPORARY_PREFIX: Final = ".partial-"
"""The start of a file's name until the file is complete."""


def write_file(path: Path, data: bytes, mode: int = PUBLIC) -> bool:
    """Replace ``path`` atomically and durably, unless it has this content and mode. Returns whether it was replaced."""
    with suppress(FileNotFoundError):
        if path.read_bytes() == data and stat.S_IMODE(path.stat().st_mode) == mode:
            return False
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path, PRIVATE, TEMPORARY_PREFIX) as file:
        file.write(data)
        os.fchmod(file.fileno(), mode)  # The operator's umask must not lock out the service's user.
    return True


@contextmanager
def locked_directory(directory: Path) -> Iterator[None]:
    """Exclude other commands that change ``directory``. ``shardraft tokens`` takes the same lock."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
