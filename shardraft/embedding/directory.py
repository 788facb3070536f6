"""The files through which the processes that use an embedded host coordinate with its supervisor.

There are three ``flock`` locks, which the kernel releases however their holder exits:

- ``users.lock``: each application process that has the directory open holds it shared. The supervisor waits to hold it
  exclusively, and then stops the host.
- ``alive.lock``: held by the supervisor and its host.
- ``start.lock``: held briefly by any process that tests the other two locks by acquiring them, so that no other process
  mistakes such a test for a real holder.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

from shardraft.platform.durable import replace_file
from shardraft.platform.pinned_directory import PinnedDirectory

SUPERVISOR_MODULE: Final = "shardraft.embedding.supervisor"
STOP_SECONDS_MAX: Final = 15.0
"""A host that has not stopped this long after SIGTERM is killed."""
PORT_VARIABLE: Final = "SHARDRAFT_EMBEDDED_PORT_DESCRIPTOR"
"""The environment variable with which the supervisor and its host find the listening socket that they inherit."""
CANNOT_START: Final = "cannot start the host process"
"""Begins the reason of a failure that lies in the supervisor's release. A process of another release may succeed."""
CONFIG_FLAG: Final = "--config"
"""Part of the reason of a host that rejects its configuration file. A process with another file may succeed."""

# Unlike ``os.lseek``, PyDLL keeps the GIL. Beside a busy thread, regaining the GIL would add 5 ms to a router's call.
_lseek: Final = ctypes.PyDLL(None).lseek
_lseek.restype = ctypes.c_long
_NO_DISTANCE: Final = ctypes.c_long(0)


class Status(NamedTuple):
    """The state that the supervisor last reported. ``invalid`` means that the host rejected its options."""

    state: Literal["starting", "running", "stopped", "failed", "invalid"]
    pid: int | None = None
    supervisor_pid: int | None = None
    version: str = ""
    reason: str = ""
    has_socket: bool = False
    """Whether the host has a Unix socket. Some shared file systems allow none."""


class Directory:
    """The paths inside the directory that was given to ``open_local`` or ``open_host``.

    After ``open``, the paths keep leading to the same directory if it is renamed or another one takes its name.
    """

    def __init__(self, path: Path) -> None:
        self.name = path
        """The path that the application gave. Unlike the other paths, it is valid in other processes."""
        self._pinned: PinnedDirectory | None = None
        self._lost: PinnedDirectory | None = None
        """The directory whose descriptor the program has closed. Only that directory may be opened again."""
        self._data_status: os.stat_result | None = None
        self._set_paths(path)

    def _set_paths(self, path: Path) -> None:
        self.path = path
        self.socket = path / "socket" / "host"
        self.data = path / "host"
        self.certificates = path / "certificates"
        self.log = path / "host.log"
        self.options = path / "options.json"
        self.config_copy = path / "started-config.toml"
        self.status = path / "status.json"
        self.users_lock = path / "users.lock"
        self.alive_lock = path / "alive.lock"
        self.start_lock = path / "start.lock"

    def open(self) -> None:
        self._pinned = PinnedDirectory(self.name)
        self._set_paths(self._pinned.path)

    @classmethod
    def open_locked(cls, path: Path, alive: int) -> Directory:
        """Open the directory whose ``alive.lock`` this process holds. Exits if ``path`` no longer leads to it."""
        directory = cls(path)
        with suppress(FileNotFoundError):
            directory.open()
            if is_file_at(alive, directory.alive_lock):
                return directory
        raise SystemExit(f"error: {path} was moved or replaced while it was open")

    def close(self) -> None:
        pinned, self._pinned = self._pinned, None
        self._set_paths(self.name)
        if pinned is not None:
            pinned.close()

    def has_descriptor(self) -> bool:
        return self._pinned is not None and self._pinned.is_open()

    def forget_descriptor(self) -> None:
        """Stop using the descriptor without closing it, because its number may now belong to the program."""
        self._lost, self._pinned = self._lost or self._pinned, None
        self._set_paths(self.name)

    def is_reachable(self) -> bool:
        """Returns whether the paths lead to the directory. Where /proc is not mounted, they do not after a rename."""
        return self._pinned is None or self._pinned.is_at(self.path)

    def remember_data(self) -> None:
        """Record which directory ``data`` is, for ``why_replaced``. The host must have created it."""
        if self._data_status is None:
            with suppress(FileNotFoundError):
                self._data_status = self.data.stat()

    def why_replaced(self) -> str:
        """Return an error message if the directory or its ``data`` is no longer at its path, or else ""."""
        advice = "was moved or replaced while it was open: close it and open it again"
        if not all(each.is_at(self.name) for each in (self._pinned, self._lost) if each is not None):
            return f"{self.name} {advice}"
        with suppress(FileNotFoundError):
            if self._data_status is None or os.path.samestat(self.data.stat(), self._data_status):
                return ""
        return f"{self.data} {advice}"

    def remove_socket(self) -> None:
        """Remove the socket and its subdirectory. The caller must hold ``alive.lock``."""
        with suppress(OSError):
            if not self.is_reachable():
                return
            if self.socket.parent.is_symlink():
                self.socket.parent.unlink()
            else:
                self.socket.unlink(missing_ok=True)
                self.socket.parent.rmdir()

    def read_status(self) -> Status:
        try:
            fields = json.loads(self.status.read_bytes())
            return Status(*(fields[name] for name in Status._fields))
        except (OSError, ValueError, KeyError, TypeError):
            return Status("stopped")

    def write_status(self, status: Status) -> None:
        replace_file(self.status, json.dumps(status._asdict()).encode(), 0o666)


def open_lock(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        return duplicate(descriptor)
    finally:
        os.close(descriptor)


def duplicate(descriptor: int) -> int:
    # Avoid descriptors 0 to 2: a daemon that closed its standard streams overwrites them when it redirects them.
    return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3)


class DescriptorIdentity:
    """Recognizes an open lock file after the program may have closed its descriptor and reused the number.

    The number may even refer to the same file again, for another handle. So the identity includes a random file offset.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor, self._status = descriptor, os.fstat(descriptor)
        self._offset = os.lseek(descriptor, 1 + (int.from_bytes(os.urandom(4)) >> 2), os.SEEK_SET)

    def is_intact(self) -> bool:
        with suppress(OSError):
            return os.path.samestat(os.fstat(self._descriptor), self._status) and self.has_offset()
        return False

    def has_offset(self) -> bool:
        """The part of ``is_intact`` that is cheap enough for every call of a router."""
        offset: int = _lseek(self._descriptor, _NO_DISTANCE, os.SEEK_CUR)
        return offset == self._offset


def is_file_at(descriptor: int, path: Path) -> bool:
    """Returns whether ``path`` leads to the open file."""
    try:
        return os.path.samestat(os.fstat(descriptor), path.stat())
    except (FileNotFoundError, NotADirectoryError):
        return False


def inherited_port() -> int | None:
    """Return the descriptor of the listening socket that this supervisor or host has inherited, if any."""
    return int(os.environ[PORT_VARIABLE]) if PORT_VARIABLE in os.environ else None


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@contextmanager
def locked(path: Path, *, shared: bool = False) -> Iterator[int | None]:
    """Hold a lock during the block and yield its descriptor, or yield None if the lock is not available."""
    descriptor = open_lock(path)
    try:
        yield descriptor if try_lock(descriptor, shared=shared) else None
    finally:
        os.close(descriptor)


def can_lock(path: Path, *, shared: bool = False) -> bool:
    with locked(path, shared=shared) as descriptor:
        return descriptor is not None
