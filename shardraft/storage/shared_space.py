"""Lets the processes of one ``--processes`` command count each other's free pages.

A state file never shrinks. So after one process has filled the disk and was emptied, the others would otherwise refuse
puts for good. The figures are only estimates: a missing or unreadable one counts as no free pages.

Each process may fill only its share of the room before it measures again.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.storage.directory import DataDirectory
from shardraft.storage.siblings import sibling_directories

FILE_NAME: Final = "free-mib"
"""The file with a process's figure. It is among the snapshot files, because each start deletes those."""


class SharedSpace:
    """``root`` is the data directory of the command, and ``own`` that of this process."""

    def __init__(self, root: Path, own: DataDirectory, processes: int) -> None:
        self.processes = processes
        self._root = root
        self._own = own
        self._published_mib = 0

    def publish(self, free_bytes: int) -> None:
        """Record what is free in this process's state file once its runs are merged. That may be negative."""
        if (free_mib := free_bytes >> 20) != self._published_mib:
            with suppress(OSError):
                # Overwriting in place needs no disk space, and a reader never finds the file empty.
                with open(os.open(self._own.snapshots / FILE_NAME, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                    file.write(b"%20d\n" % free_mib)
                self._published_mib = free_mib

    def siblings_bytes(self) -> int:
        """Return the sum of what the other processes on this file system have published."""
        own, total_mib = self._own.path.stat(), 0
        for directory in (self._root, *sibling_directories(self._root).values()):
            with suppress(OSError, ValueError):
                other = directory.stat()
                if other.st_dev == own.st_dev and other.st_ino != own.st_ino:
                    total_mib += int((DataDirectory(directory).snapshots / FILE_NAME).read_bytes())
        return total_mib << 20
