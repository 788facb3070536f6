"""File-level operations on a data directory: its paths, its lock, atomic file replacement and free space."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.platform.files import sync

IDENTITY_NAME: Final = "identity"
STARTING_NAME: Final = "identity.starting"
CREATING_NAME: Final = "creating"
LOCK_NAME: Final = "lock"
LOG_NAME: Final = "log"
STATE_NAME: Final = "state"
SNAPSHOTS_NAME: Final = "copies"
SUPERSEDED_NAME: Final = "superseded"
RESTORING_NAME: Final = "restoring"
RESTORED_NAME: Final = "restored"


@attrs.frozen(slots=True)
class DataDirectory:
    """The paths of the files and subdirectories in one data directory."""

    path: Path

    @property
    def identity(self) -> Path:
        return self.path / IDENTITY_NAME

    @property
    def starting(self) -> Path:
        """The file that holds the next identity while a start is in progress (see ``storage.identity``)."""
        return self.path / STARTING_NAME

    @property
    def creating(self) -> Path:
        """A marker file that exists while the directory is being created.

        While it exists, no host has used the directory to vote or to acknowledge an entry.
        """
        return self.path / CREATING_NAME

    @property
    def log(self) -> Path:
        return self.path / LOG_NAME

    @property
    def state(self) -> Path:
        return self.path / STATE_NAME

    @property
    def snapshots(self) -> Path:
        return self.path / SNAPSHOTS_NAME

    @property
    def superseded(self) -> Path:
        """A marker file that forbids starting from this directory, and contains the reason (``mark_superseded``)."""
        return self.path / SUPERSEDED_NAME

    @property
    def restoring(self) -> Path:
        """A marker file that exists while the directory is filled from a backup. It is then renamed to ``restored``."""
        return self.path / RESTORING_NAME

    @property
    def restored(self) -> Path:
        """A marker file that exists if the directory was restored from a backup.

        The restore generated the cluster id, so the host must not derive the id from its command line.
        """
        return self.path / RESTORED_NAME

    def free_bytes(self) -> int:
        """Return the free disk space that an unprivileged process can use on this file system."""
        status = os.statvfs(self.path)
        return status.f_bavail * status.f_frsize


class DirectoryLock:
    """An exclusive lock on a data directory, held until ``release`` is called or the process exits."""

    def __init__(self, directory: DataDirectory) -> None:
        """Acquire the lock. Raises ``StorageError``, with the holder's pid, if another process holds it."""
        path = directory.path / LOCK_NAME
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StorageError(
                f"{directory.path} cannot be used ({error.strerror}): make it a directory that this user may write"
            ) from error
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(self._file, 32, 0).decode("ascii", "replace").strip()
            os.close(self._file)
            raise StorageError(
                f"{directory.path} is in use by process {holder or 'unknown'}: "
                "stop that process first, or give this one another data directory"
            ) from error
        os.ftruncate(self._file, 0)
        os.pwrite(self._file, b"%d\n" % os.getpid(), 0)

    def release(self) -> None:
        os.close(self._file)


def replace_file(path: Path, content: bytes) -> None:
    """Write ``content`` to ``path`` atomically and durably. After a crash the file has its old or its new content."""
    temporary = path.with_name(path.name + ".tmp")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        view = memoryview(content)
        while view:
            view = view[os.write(descriptor, view) :]
        sync(descriptor)
    finally:
        os.close(descriptor)
    rename_file(temporary, path)


def rename_file(source: Path, target: Path) -> None:
    """Rename a file and sync the target's directory. The source's directory is not synced if it is a different one."""
    source.rename(target)
    sync_directory(target.parent)


def sync_directory(path: Path) -> None:
    """Sync a directory, so that the creation, renaming and deletion of its files are durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(descriptor)
    finally:
        os.close(descriptor)
