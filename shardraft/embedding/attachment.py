"""The application's side of the locking protocol that ``directory`` describes.

No method waits for a lock or for the host. The caller polls instead, which works the same in threads, gevent and event
loops, and can be cancelled.
"""

from __future__ import annotations

import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from shardraft import __version__
from shardraft.embedding.directory import SUPERVISOR_MODULE, Directory, Status, can_lock, locked, open_lock, try_lock
from shardraft.embedding.options import Options, StoredOptions, command_line, with_argument_names
from shardraft.errors import InvalidArgument, ShardraftError, Unavailable
from shardraft.local.layout import LOOPBACK, free_ports, port_is_free
from shardraft.platform.processes import child_environment
from shardraft.storage.directory import DataDirectory, sync_directory
from shardraft.types import Endpoint, is_endpoint

CHECK_SECONDS: Final = 1.0
"""How often an application checks that the host or its supervisor is still running."""

_HIDDEN_VARIABLES: Final = ("PYTHONOPTIMIZE", "PYTHONINSPECT", "NOTIFY_SOCKET", "SHARDRAFT_HOST_", "SHARDRAFT_LEARNER_")
"""Environment variables that the host does not inherit.

The host needs assertions, must not notify systemd on the application's behalf, and must use only the given options.
"""

_NO_FORK: Final = threading.RLock()
"""Blocks ``fork`` while lock files are open. A child forked by another thread would inherit the locks forever."""
os.register_at_fork(before=_NO_FORK.acquire, after_in_parent=_NO_FORK.release, after_in_child=_NO_FORK.release)


class HostFailed(Unavailable):
    """An embedded host could not start, or stopped for a reason that a restart would not fix."""


class Attachment:
    """Keeps an embedded host running for one ``EmbeddedHost`` handle, from ``try_attach`` to ``detach``.

    A forked child inherits the attachment, and so also keeps the host running.
    """

    def __init__(self, directory: Directory, options: Options) -> None:
        self._directory = directory
        self._options = options
        self._users: int | None = None
        """The descriptor that holds a shared lock on ``users.lock``, which keeps the host running. None if detached."""
        self._is_detached = False
        self._has_joined = False
        self.endpoint = ""

    def try_attach(self) -> bool:
        """Register this process as using the host, and start the host if needed.

        Returns whether the host is serving.
        """
        directory = self._directory
        with self._step():
            if self._is_detached:  # The caller was cancelled before its worker thread got here.
                return False
            _prepare(directory)
            with locked(directory.start_lock) as start:
                if start is None or (self._users is None and not self._join()):
                    return False
                status = self._ensure_supervisor()
                if status.state != "running":
                    return False
                StoredOptions.read(directory).confirm(directory)
        if status.version != __version__:
            logging.getLogger("shardraft").warning(
                "the host in %s runs shardraft %s, but this process has %s: close it in every process to upgrade it",
                *(directory.path, status.version, __version__),
            )
        return True

    def check(self) -> None:
        """Raise if the host has failed, and restart it if it was killed together with its supervisor."""
        with self._step():
            if self._users is None:
                return
            if os.fstat(self._users).st_nlink == 0:
                raise HostFailed(f"{self._directory.path} was deleted while it was open: close it and open it again")
            with locked(self._directory.start_lock) as start:
                if start is not None:
                    self._ensure_supervisor()

    def check_in_background(self) -> None:
        """Call ``check`` periodically in a thread until ``detach``.

        If the host and its supervisor are both killed, only an application process can restart them.
        """

        def run() -> None:
            while not self._is_detached:
                time.sleep(CHECK_SECONDS)
                # Skip the check once the host has failed. The host would not be restarted, and taking ``start.lock``
                # here could make a concurrent ``check`` return without raising the failure.
                with suppress(ShardraftError):
                    if self._directory.read_status().state not in ("failed", "invalid"):
                        self.check()

        threading.Thread(target=run, name="shardraft host check", daemon=True).start()

    def detach(self) -> None:
        with _NO_FORK:
            users, self._users, self._is_detached = self._users, None, True
            if users is not None:
                os.close(users)  # Do not unlock explicitly: that would also release the lock of forked children.

    def is_released(self) -> bool:
        """Returns whether the host has stopped, or keeps running for other handles. Call this after ``detach``."""
        directory = self._directory
        if self._has_joined:
            with _NO_FORK, suppress(OSError), locked(directory.start_lock) as start:
                return start is not None and (can_lock(directory.alive_lock) or self._has_users())
        return True

    @contextmanager
    def _step(self) -> Iterator[None]:
        try:
            with _NO_FORK:
                yield
        except OSError as error:
            # Pass on shardraft's own errors, and a TimeoutError raised by a signal handler.
            if isinstance(error, ShardraftError) or error.errno is None:
                raise
            raise HostFailed(
                f"cannot use {self._directory.path}: {error}; it must be a writable directory on a local disk"
            ) from error

    def _has_users(self) -> bool:
        path = self._directory.users_lock
        return not can_lock(path) and can_lock(path, shared=True)

    def _join(self) -> bool:
        """Validate the options and acquire a shared lock on ``users.lock``. Returns whether the lock was acquired.

        The result is False while the host is still stopping because its last handle was closed.
        """
        directory, is_in_use = self._directory, self._has_users()
        is_alive = not can_lock(directory.alive_lock)
        if is_alive and not is_in_use:
            return False
        stored = StoredOptions.read(directory)
        stored.check(directory, self._options, is_in_use=is_in_use)
        users = open_lock(directory.users_lock)
        if not try_lock(users, shared=True):
            os.close(users)
            return False
        self._users, self._has_joined = users, True
        if not is_in_use:
            stored.current, stored.endpoint = self._options, _choose_endpoint(self._options, stored.endpoint)
            stored.write(directory)
        self.endpoint = stored.endpoint
        if not is_alive:
            # Clear an earlier failure, so that a process that newly opens the directory tries to start the host again.
            directory.write_status(Status("stopped"))
        return True

    def _ensure_supervisor(self) -> Status:
        directory = self._directory
        with locked(directory.alive_lock) as alive:
            status = directory.read_status()
            if alive is None:
                return status
            reason = status.reason and describe_failure(status, self._options)
            if status.state == "invalid":
                raise InvalidArgument(f"cannot start the host in {directory.path}: {reason}")
            if status.state == "failed":
                raise HostFailed(f"the host in {directory.path} failed: {reason} (see {directory.log})")
            directory.write_status(Status("starting"))
            _start_supervisor(directory, alive, command_line(directory, self._options, self.endpoint))
            return Status("starting")


def describe_failure(status: Status, options: Options) -> str:
    """Return the host's failure reason, with the option names and the remedy adapted to an embedded host."""
    reason = with_argument_names(status.reason)
    if options["kind"] == "local":  # There are no peers from which a replacement could copy the data.
        from shardraft.storage.inspection import REPLACE_HOST  # Imported late, because it loads LMDB.

        return reason.replace(REPLACE_HOST, "check the disk, and restore a backup into a new directory")
    return reason


def _prepare(directory: Directory) -> None:
    """Create the directory, and refuse one that is used for something else."""
    directory.path.mkdir(mode=0o700, parents=True, exist_ok=True)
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
        sync_directory(directory.path.parent)


def _choose_endpoint(options: Options, previous: str) -> str:
    if options["kind"] != "local":
        listen = Endpoint.of(options["listen"])
        return str(Endpoint("::1" if ":" in listen.host else LOOPBACK, listen.port) if listen.is_wildcard else listen)
    port = Endpoint.of(previous).port if is_endpoint(previous) else 0
    return f"{LOOPBACK}:{port if port and port_is_free(port) else next(free_ports(()))}"


def _start_supervisor(directory: Directory, alive: int, arguments: list[str]) -> None:
    """Start the supervisor process, and return as soon as it has detached."""
    launched = subprocess.run(
        [_interpreter(), "-m", SUPERVISOR_MODULE, str(directory.path), str(alive), *arguments],
        env={name: value for name, value in child_environment().items() if not name.startswith(_HIDDEN_VARIABLES)},
        cwd="/",
        stdin=subprocess.DEVNULL,
        capture_output=True,
        pass_fds=[alive],
        start_new_session=True,  # Ctrl-C must reach only the application, which may still need the host.
        check=False,
    )
    if launched.returncode:
        reason = launched.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise HostFailed(f"cannot start the host in {directory.path}: {reason or f'exit code {launched.returncode}'}")


def _interpreter() -> str:
    """Return the path of a Python interpreter. Raises ``HostFailed`` if there is none.

    In servers that embed Python, such as uWSGI, ``sys.executable`` is the server itself.
    """
    if not getattr(sys, "frozen", False):
        installed = Path(sys.exec_prefix, "bin", f"python3.{sys.version_info.minor}")
        for path in (Path(sys.executable or ""), installed):
            if "python" in path.name.lower() and path.exists():
                return str(path)
    raise HostFailed(
        "cannot start a host, because this program is frozen or has no Python executable: run `shardraft host` "
        "separately and connect with open_router"
    )
