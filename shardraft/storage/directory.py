"""File-level operations on a data directory: its paths, its lock and free space."""

from __future__ import annotations

import fcntl
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import attrs

from shardraft.errors import StorageError
from shardraft.platform.pinned_directory import PinnedDirectory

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
PERMIT_NAME: Final = "permit"
USED_TICKET_PREFIX: Final = "used-ticket-"
"""Begins the name of a file beside a restored data directory (``storage.used_tickets``)."""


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
            raise _unusable(directory.path, error) from error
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
        with suppress(OSError):  # On a full disk, ``open_store`` goes on to say how much space is missing.
            os.pwrite(self._file, b"%d\n" % os.getpid(), 0)

    def release(self) -> None:
        os.close(self._file)


class OpenDirectory:
    """A locked data directory, whose paths keep leading to it if it is renamed or another directory takes its name.

    A host opens, renames and deletes files by path as long as it runs. With ordinary paths it would do that in whatever
    directory has the name by then, and corrupt both. Raises ``StorageError`` if the directory is unusable or in use.
    """

    def __init__(self, path: Path) -> None:
        self._cleanup = ExitStack()
        self._subdirectories: dict[Path, PinnedDirectory] = {}
        try:
            self.paths = DataDirectory(self._cleanup.enter_context(PinnedDirectory(path)).path)
        except OSError as error:
            raise _unusable(path, error) from error
        try:
            self._cleanup.callback(DirectoryLock(self.paths).release)
        except BaseException:
            self.close()
            raise

    def pin(self, subdirectory: Path) -> Path:
        """Return a path that keeps leading to a subdirectory, even if it is moved out of the data directory.

        That is how the contents of a mount point are replaced. If the subdirectory cannot be opened, its path is
        returned unchanged, and the first use reports the error.
        """
        try:
            pinned = self._subdirectories[subdirectory] = self._cleanup.enter_context(PinnedDirectory(subdirectory))
        except OSError:
            return subdirectory
        return pinned.path

    def check_contents(self) -> None:
        """Raise ``StorageError`` unless the directory still contains the log and the state that were pinned."""
        for path in (self.paths.log, self.paths.state):
            try:
                is_in_place = path in self._subdirectories and self._subdirectories[path].is_at(path)
            except OSError as error:
                raise StorageError(f"{path} cannot be read ({error.strerror}): check the disk") from error
            if not is_in_place:
                raise StorageError(explain_removal(path))

    def close(self) -> None:
        self._cleanup.close()


def explain_removal(path: Path) -> str:
    """Return the error message for a part of a data directory that disappeared while it was in use."""
    return (
        f"{path} was deleted or moved while the host was using it, so the host stops: "
        "stop a host before you delete or replace its files"
    )


def _unusable(path: Path, error: OSError) -> StorageError:
    return StorageError(f"{path} cannot be used ({error.strerror}): make it a directory that this user may write")


def data_directory_in(path: Path, *, is_embedded: bool = False) -> Path:
    """Return the data directory inside ``path`` if that is a directory of ``open_local`` or ``open_host``.

    Any other path is returned unchanged. ``is_embedded`` is for a directory that does not exist yet. The names are
    those of ``embedding.directory``.
    """
    inner = DataDirectory(path / "host")
    is_embedded = is_embedded or any(map(os.path.exists, (path / "users.lock", inner.identity, inner.restoring)))
    return inner.path if is_embedded and not os.path.exists(DataDirectory(path).identity) else path
