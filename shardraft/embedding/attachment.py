"""The application's side of the locking protocol that ``directory`` describes.

No method waits for a lock or for the host. The caller polls instead, which works the same in threads, gevent and event
loops, and can be cancelled.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from shardraft import __version__
from shardraft.embedding.config_copy import describe_difference, path_for_restart
from shardraft.embedding.deferred_log import deferring_warnings, warn
from shardraft.embedding.directory import (
    CANNOT_START,
    CONFIG_FLAG,
    PORT_VARIABLE,
    SUPERVISOR_MODULE,
    DescriptorIdentity,
    Directory,
    Status,
    can_lock,
    is_file_at,
    locked,
    open_lock,
    try_lock,
)
from shardraft.embedding.options import Options, StoredOptions, command_line, with_argument_names
from shardraft.embedding.ports import LOOPBACK, reserve_any_port, reserve_port
from shardraft.embedding.reaping import BACKGROUND_REAPER, ProcessGroups
from shardraft.errors import InvalidArgument, ShardraftError, Unavailable
from shardraft.platform.durable import sync_directory
from shardraft.platform.processes import child_environment
from shardraft.storage.directory import DataDirectory
from shardraft.types import Endpoint

CHECK_SECONDS: Final = 1.0
"""How often an application checks that the host or its supervisor is still running."""

_HIDDEN_VARIABLES: Final = (
    "PYTHONOPTIMIZE",
    "PYTHONINSPECT",
    "NOTIFY_SOCKET",
    "SHARDRAFT_HOST_",
    "SHARDRAFT_LEARNER_",
    PORT_VARIABLE,
)
"""Environment variables that the host does not inherit.

The host needs assertions, must not notify systemd on the application's behalf, and must use only the given options.
"""

_TOO_OLD: Final = "is raised to feature level"
"""Part of the error of a host that is older than its data. A user of an earlier version may have started it."""

NO_FORK: Final = threading.RLock()
"""Blocks ``fork`` while lock files are open. A child forked by another thread would inherit the locks forever."""
os.register_at_fork(before=NO_FORK.acquire, after_in_parent=NO_FORK.release, after_in_child=NO_FORK.release)


class HostFailed(Unavailable):
    """An embedded host could not start, or stopped for a reason that a restart would not fix."""


class Attachment:
    """Keeps an embedded host running for this process, from ``try_attach`` to ``detach``.

    A forked child inherits the attachment, and so also keeps the host running. If the child closes its descriptors, the
    attachment is *lost* until ``try_attach`` succeeds again.
    """

    def __init__(self, path: Path, options: Options) -> None:
        self.directory = Directory(path)
        """Open from the first ``try_attach`` until ``close``."""
        self._options = options
        self._users: int | None = None
        """The descriptor that holds a shared lock on ``users.lock``, which keeps the host running. None if detached."""
        self._users_identity: DescriptorIdentity | None = None
        self._is_lost = False
        self._losses = 0
        self._has_seen_host = False
        self._is_first_user = True
        self._port: int | None = None
        """The listening socket for a new supervisor. It is None between steps, so that no forked child inherits it."""
        self._is_open = False
        self._is_detached = False
        self._has_joined = False
        self._has_launched = False
        """Whether this process has started a supervisor since it last found the host running."""
        self._children = ProcessGroups()
        self.endpoint = ""

    def try_attach(self) -> bool:
        """Register this process as using the host, and start the host if needed.

        Returns whether the host is serving.
        """
        directory = self.directory
        with self._step():
            if self._is_detached:  # The caller was cancelled before its worker thread got here.
                return False
            if not self._is_open and not directory.why_replaced():
                _prepare(directory)
                self._is_open = True
            if reason := directory.why_replaced():
                raise HostFailed(reason)
            with locked(directory.start_lock) as start:
                if start is None or (self._users is None and not self._join()):
                    return False
                status = self._ensure_supervisor()
                if status.state != "running":
                    return False
                directory.remember_data()
                stored = StoredOptions.read(directory)
                stored.confirm(directory)
                self._is_lost, self._has_seen_host = False, True
            difference = describe_difference(directory, stored.current.get("config"), self._options.get("config"))
        if difference:
            warn(
                "the host in %s keeps the configuration with which it started, but %s: to apply a new configuration, "
                "close the directory in every process and open it again",
                *(directory.name, difference),
            )
        if status.version != __version__:
            warn(
                "the host in %s runs shardraft %s, but this process has %s: close it in every process to upgrade it",
                *(f"{directory.path}", status.version, __version__),
            )
        return True

    def absorb(self, newer: Attachment) -> None:
        """Close another attachment to the same host, and restart the host with that one's ``config`` from now on."""
        self._options, self._has_launched = newer._options, False
        newer.detach()
        self._children.ids |= newer._children.ids
        newer._children.ids.clear()
        newer.close()

    def is_lost(self) -> bool:
        """Returns whether the program has closed the descriptors, and this process has not attached again."""
        self._forget_closed_descriptors()
        return self._is_lost

    def count_losses(self) -> int:
        """Return how often the program has closed the descriptors."""
        identity = self._users_identity
        if identity is not None and not identity.has_offset():
            self._forget_closed_descriptors()
        return self._losses

    def _forget_closed_descriptors(self) -> None:
        """This must precede each use of a descriptor, including the directory's paths, which contain one."""
        identity = self._users_identity
        if identity is None or (identity.is_intact() and self.directory.has_descriptor()):
            return
        with NO_FORK:
            if identity is self._users_identity:
                if self._users is not None and identity.is_intact():
                    os.close(self._users)
                self._losses += 1
                self._users = self._users_identity = None
                self._is_lost, self._is_open, self._has_joined, self._has_launched = True, False, False, False
                self.directory.forget_descriptor()

    def read_status(self) -> Status:
        self._forget_closed_descriptors()
        return self.directory.read_status()

    def why_unusable(self) -> str:
        """Return why this process must no longer start or reach a host in the directory, or "" if it may."""
        self._forget_closed_descriptors()
        users, directory = self._users, self.directory
        if users is None:
            return f"{directory.path} is closed"
        if os.fstat(users).st_nlink == 0:
            return f"{directory.path} was deleted while it was open: close it and open it again"
        if reason := directory.why_replaced():
            return reason
        if not is_file_at(users, directory.users_lock):
            return f"the files in {directory.path} were replaced while it was open: close it and open it again"
        return ""

    def check(self) -> None:
        """Raise if the host has failed, and restart it if it has no supervisor."""
        if self.is_lost():
            self.try_attach()
        with self._step():
            if self._users is None:
                return
            if reason := self.why_unusable():
                raise HostFailed(reason)
            with locked(self.directory.start_lock) as start:
                if start is not None:
                    self._ensure_supervisor()

    def check_unless_failed(self) -> None:
        """Restart the host if it has no supervisor, and raise nothing."""
        # A failed host would not be restarted, and taking ``start.lock`` here could make a concurrent ``check`` return
        # without raising the failure.
        with suppress(ShardraftError):
            if not self._is_final(self.read_status()):
                self.check()

    def detach(self) -> None:
        with NO_FORK:
            self._forget_closed_descriptors()
            users, self._users, self._users_identity, self._is_detached = self._users, None, None, True
            if users is not None:
                self._children.add_supervisor(self.directory.read_status().supervisor_pid)
                os.close(users)  # Do not unlock explicitly: that would also release the lock of forked children.

    def is_released(self) -> bool:
        """Returns whether the host has stopped, or keeps running for other handles. Call this after ``detach``."""
        directory = self.directory
        with NO_FORK, suppress(OSError):
            # A deleted directory has no locks to test, and creating them could touch another store.
            if self._has_joined and directory.is_reachable() and directory.start_lock.exists():
                with locked(directory.start_lock) as start:
                    if start is None:
                        return False
                    if not can_lock(directory.alive_lock):
                        return self._has_users()
                return self._children.reap()
        return True

    def close(self) -> None:
        """Free what ``is_released`` needed."""
        with NO_FORK:
            self._has_joined = False
            self.directory.close()
        BACKGROUND_REAPER.take(self._children)

    @contextmanager
    def _step(self) -> Iterator[None]:
        try:
            with deferring_warnings(), NO_FORK:
                self._forget_closed_descriptors()
                try:
                    yield
                finally:
                    port, self._port = self._port, None
                    if port is not None:
                        os.close(port)
                    self._children.reap()
        except OSError as error:
            # Pass on shardraft's own errors, and a TimeoutError raised by a signal handler.
            if isinstance(error, ShardraftError) or error.errno is None:
                raise
            name = self.directory.name
            reason = str(error).replace(str(self.directory.path), str(name))
            raise HostFailed(f"cannot use {name}: {reason}; it must be a writable directory on a local disk") from error

    def _has_users(self) -> bool:
        path = self.directory.users_lock
        return not can_lock(path) and can_lock(path, shared=True)

    def _join(self) -> bool:
        """Validate the options and acquire a shared lock on ``users.lock``. Returns whether the lock was acquired.

        The result is False while the host is still stopping because its last handle was closed.
        """
        directory, is_in_use = self.directory, self._has_users()
        is_alive = not can_lock(directory.alive_lock)
        if is_alive and not is_in_use:
            return False
        stored = StoredOptions.read(directory)
        stored.check(directory, self._options, is_in_use=is_in_use)
        users = open_lock(directory.users_lock)
        if not try_lock(users, shared=True):
            os.close(users)
            return False
        self._users, self._has_joined, self._is_first_user = users, True, not is_in_use
        self._users_identity = DescriptorIdentity(users)
        if not is_in_use:
            endpoint = self._choose_endpoint(stored.endpoint)
            if (stored.current, stored.endpoint) != (self._options, endpoint):
                stored.current, stored.endpoint = self._options, endpoint
                stored.write(directory)
        self.endpoint = stored.endpoint
        if not is_alive:
            # Clear an earlier failure, so that a process that newly opens the directory tries to start the host again.
            directory.write_status(Status("stopped"))
        return True

    def _choose_endpoint(self, previous: str) -> str:
        if self._options["kind"] == "local":
            endpoint, self._port = reserve_any_port(previous)
            return endpoint
        listen = Endpoint.of(self._options["listen"])
        return str(Endpoint("::1" if ":" in listen.host else LOOPBACK, listen.port) if listen.is_wildcard else listen)

    def _is_final(self, status: Status) -> bool:
        """Returns whether the host has failed in a way that a start from this process would not fix."""
        if status.state == "failed" and (status.reason.startswith(CANNOT_START) or _TOO_OLD in status.reason):
            return self._has_launched
        if status.state == "invalid" and CONFIG_FLAG in status.reason:
            return self._has_launched
        return status.state in ("failed", "invalid")

    def _ensure_supervisor(self) -> Status:
        directory = self.directory
        with locked(directory.alive_lock) as alive:
            status = directory.read_status()
            if alive is None:
                self._children.add_supervisor(status.supervisor_pid)
                if status.state == "running":
                    self._has_launched = False
                return status
            reason = status.reason and describe_failure(status, self._options)
            if self._is_final(status):
                if status.state == "invalid":
                    raise InvalidArgument(f"cannot start the host in {directory.path}: {reason}")
                raise HostFailed(f"the host in {directory.path} failed: {reason} (see {directory.log})")
            directory.write_status(Status("starting"))
            if self._options["kind"] == "local" and self._port is None:
                self._port = reserve_port(self.endpoint)  # The port stays the same while there are users.
            self._has_launched = True
            _warn_of_other_owner(directory)
            options = self._options
            # On opening, an unusable file is the caller's mistake, and only the first user may ask for the defaults.
            if self._has_seen_host or (options.get("config") is None and not self._is_first_user):
                options = options | {"config": path_for_restart(directory, options.get("config"))}
            arguments = command_line(Directory(directory.name), options, self.endpoint)
            self._children.ids.add(_start_supervisor(directory.name, alive, self._port, arguments))
            return Status("starting")


def describe_failure(status: Status, options: Options) -> str:
    """Return the host's failure reason, with the option names and the remedy adapted to an embedded host."""
    reason = with_argument_names(status.reason)
    if options["kind"] == "local":  # There are no peers from which a replacement could copy the data.
        from shardraft.storage.inspection import REPLACE_HOST  # Imported late, because it loads LMDB.

        return reason.replace(REPLACE_HOST, "check the disk, and restore a backup into a new directory")
    return reason


def _prepare(directory: Directory) -> None:
    """Create and open the directory, and refuse one that is used for something else."""
    directory.name.mkdir(mode=0o700, parents=True, exist_ok=True)
    directory.open()
    names = sorted(os.listdir(directory.path))
    if directory.start_lock.exists() or directory.options.exists():
        return
    if DataDirectory(directory.path).identity.exists():
        raise InvalidArgument(
            f"{directory.path} is the data directory of a standalone host: to embed that host, stop it and move the "
            f"directory's contents into {directory.data}"
        )
    for name in names:
        if name not in (directory.data.name, "lost+found") and not name.startswith("."):
            raise InvalidArgument(f"{directory.path} contains other files, such as {name!r}: use an empty directory")
    with suppress(PermissionError):  # The parent of a prepared directory need not be readable.
        sync_directory(directory.name.parent)


def _warn_of_other_owner(directory: Directory) -> None:
    """Warn before a host, usually root's, replaces files of another account with files that it cannot read."""
    with suppress(FileNotFoundError):
        owner = DataDirectory(directory.data).identity.stat().st_uid
        if owner != os.geteuid():
            warn(
                "the data in %s belongs to uid %d, but its host starts as uid %d: before the owner opens it again, "
                "close it and run: chown -R %d %s",
                *(directory.name, owner, os.geteuid(), owner, shlex.quote(str(directory.name))),
            )


def _start_supervisor(path: Path, alive: int, port: int | None, arguments: list[str]) -> int:
    """Start the supervisor process, and return the id of its process group as soon as it has detached."""
    environment = {name: value for name, value in child_environment().items() if not name.startswith(_HIDDEN_VARIABLES)}
    with subprocess.Popen(
        [_interpreter(), "-m", SUPERVISOR_MODULE, str(path), str(alive), *arguments],
        env=environment if port is None else environment | {PORT_VARIABLE: str(port)},
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        pass_fds=[alive] if port is None else [alive, port],
        start_new_session=True,  # Ctrl-C must reach only the application, which may still need the host.
    ) as launched:
        errors = launched.communicate()[1]
    if launched.returncode:
        reason = errors.decode(errors="replace").strip().rpartition("\n")[2]
        raise HostFailed(f"cannot start the host in {path}: {reason or f'exit code {launched.returncode}'}")
    return launched.pid


def _interpreter() -> str:
    """Return the path of a Python interpreter. Raises ``HostFailed`` if there is none.

    In servers that embed Python, such as uWSGI, ``sys.executable`` is the server itself.
    """
    if not getattr(sys, "frozen", False):
        installed = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
        for path in (Path(sys.executable or ""), installed):
            if "python" in path.name.lower() and path.exists():
                return str(path)
        if sys.executable and not os.path.exists(sys.executable):
            raise HostFailed(f"cannot start a host, because {sys.executable} was removed: restart this program")
    raise HostFailed(
        "cannot start a host, because this program is frozen or has no Python executable: run `shardraft host` "
        "separately and connect with open_router"
    )
