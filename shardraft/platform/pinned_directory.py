"""A path that keeps leading to one directory, whatever happens to the name by which that directory was opened."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path, PosixPath
from typing import Final

_PATHS_BY_IDENTITY: Final = ("/proc/self/fd/{descriptor}", "/.vol/{device}/{inode}")
"""How Linux and macOS address an open directory without using its name."""


class PinnedDirectory:
    """An open directory. Raises ``OSError`` if it cannot be opened.

    ``path`` leads to this directory even after it or a parent was renamed, or a symlink to it was switched. The kernel
    resolves it, so there is no race, and it also works for libraries that accept no directory descriptor, such as LMDB.
    It is valid only in this process, and only until ``close``. Where ``/proc`` is not mounted, ``path`` is merely free
    of symlinks, and the owner must use ``is_at`` to detect a rename.

    In a format string, ``path`` and the paths below it show the name by which the directory was opened, which is the
    name that users know.
    """

    def __init__(self, path: Path) -> None:
        opened = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            # Avoid descriptors 0 to 2, which an application overwrites when it redirects its standard streams.
            self._descriptor = fcntl.fcntl(opened, fcntl.F_DUPFD_CLOEXEC, 3)
        finally:
            os.close(opened)
        status = self._status = os.fstat(self._descriptor)
        fields = {"descriptor": self._descriptor, "device": status.st_dev, "inode": status.st_ino}
        candidates = (template.format(**fields) for template in _PATHS_BY_IDENTITY)
        root = next((each for each in candidates if self._opens_at(each)), None) or os.path.realpath(path)
        self.path = _shown_as(root, f"{path}")

    def _opens_at(self, path: str) -> bool:
        # A sandbox may allow ``stat`` below /proc, but not ``open``.
        with suppress(OSError):
            os.close(os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
            return self.is_at(Path(path))
        return False

    def is_at(self, path: Path) -> bool:
        """Returns whether ``path`` leads to this directory now."""
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            return os.path.samestat(path.stat(), self._status)
        return False

    def is_open(self) -> bool:
        """Returns False if the program has closed the descriptor, as a daemon does. ``close`` must then be omitted."""
        with suppress(OSError):
            return os.path.samestat(os.fstat(self._descriptor), self._status)
        return False

    def close(self) -> None:
        os.close(self._descriptor)

    def __enter__(self) -> PinnedDirectory:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _shown_as(root: str, name: str) -> Path:
    # A derived path inherits the class of its origin, but no instance attributes. So each root needs its own class.
    class ShownPath(PosixPath):
        def __format__(self, specification: str) -> str:
            shown = Path(name, self.relative_to(root)) if self.is_relative_to(root) else self
            return format(str(shown), specification)

    return ShownPath(root)
