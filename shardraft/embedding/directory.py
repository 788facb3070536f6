"""The files through which the processes that use an embedded host coordinate with its supervisor.

There are three ``flock`` locks, which the kernel releases however their holder exits:

- ``users.lock``: each application process that has the directory open holds it shared. The supervisor waits to hold it
  exclusively, and then stops the host.
- ``alive.lock``: held by the supervisor and its host.
- ``start.lock``: held briefly by any process that tests the other two locks by acquiring them, so that no other process
  mistakes such a test for a real holder.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal, NamedTuple

SUPERVISOR_MODULE: Final = "shardraft.embedding.supervisor"
STOP_SECONDS_MAX: Final = 15.0
"""A host that has not stopped this long after SIGTERM is killed."""


class Status(NamedTuple):
    """The state that the supervisor last reported. ``invalid`` means that the host rejected its options."""

    state: Literal["starting", "running", "stopped", "failed", "invalid"]
    pid: int | None = None
    supervisor_pid: int | None = None
    version: str = ""
    reason: str = ""


class Directory:
    """The paths inside the directory that was given to ``open_local`` or ``open_host``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.data = path / "host"
        self.certificates = path / "certificates"
        self.log = path / "host.log"
        self.options = path / "options.json"
        self.status = path / "status.json"
        self.users_lock = path / "users.lock"
        self.alive_lock = path / "alive.lock"
        self.start_lock = path / "start.lock"

    def read_status(self) -> Status:
        try:
            fields = json.loads(self.status.read_bytes())
            return Status(*(fields[name] for name in Status._fields))
        except (OSError, ValueError, KeyError, TypeError):
            return Status("stopped")

    def write_status(self, status: Status) -> None:
        """Replace the status file atomically. It is not synced, because the status is meaningless after a reboot."""
        temporary = self.status.with_suffix(".tmp")
        temporary.write_text(json.dumps(status._asdict()))
        temporary.replace(self.status)


def open_lock(path: Path) -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        # Avoid descriptors 0 to 2: a daemon that closed its standard streams overwrites them when it redirects them.
        return fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 3)
    finally:
        os.close(descriptor)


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
