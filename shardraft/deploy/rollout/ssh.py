"""Uploads files to a machine with the system's ``ssh``, and runs ``on_machine.sh`` on them.

The machine's output goes straight to the operator. Only exit codes are read, because a login may print anything.
"""

from __future__ import annotations

import io
import os
import secrets
import shlex
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import resources
from pathlib import Path
from typing import Final

from shardraft.deploy.addresses import canonical_address
from shardraft.deploy.files import PRIVATE
from shardraft.errors import Conflict, InvalidArgument, Unavailable
from shardraft.reporting import EXIT_INTERRUPTED, EXIT_USAGE

UPLOAD_PREFIX: Final = "/tmp/shardraft-"
CLEANUP_SECONDS_MAX: Final = 10
"""How long a failed rollout tries to delete its upload. After that, the next rollout deletes it."""
_NAME_DIGITS: Final = 24
_SCRIPT: Final = "on_machine.sh"
_EXIT_SSH_FAILED: Final = 255
_SSH: Final = ("ssh", "-o", "ServerAliveInterval=30")
"""Without these probes, ssh would wait for hours for a machine that has died during its installation."""


class Upload:
    """A private directory on the machine at ``address``. ``send`` and ``install`` raise ``ShardraftError``."""

    def __init__(self, address: str) -> None:
        self._address = canonical_address(address)  # ssh must not read an edited address as an option.
        self._path = UPLOAD_PREFIX + secrets.token_hex(_NAME_DIGITS // 2)
        self._all_uploads = UPLOAD_PREFIX + "[0-9a-f]" * _NAME_DIGITS
        self._delete_at_exit = f'trap "cd /; rm -rf {self._path}" EXIT; trap "exit 130" HUP INT PIPE TERM'

    def send(self, files: Mapping[Path, bytes]) -> None:
        """Create the directory with ``files``, and delete this login's uploads from interrupted rollouts."""
        script = (resources.files("shardraft.deploy.rollout") / _SCRIPT).read_bytes()
        # As one inner archive, the files are complete or missing even while the directory is being deleted.
        data = _archive({Path(_SCRIPT): script, Path("files.tar"): _archive(files)})
        command = (
            f"umask 077; rm -rf {self._all_uploads} 2> /dev/null || :; mkdir {self._path}; {self._delete_at_exit}; "
            f"tar -xmf - -C {self._path}; trap - EXIT"
        )
        if self._run(["-T"], command, data):
            raise Conflict(f"the files could not be copied to {self._address}; see the lines above")

    def install(self, role: str, environment: str, lock_seconds: int, arguments: Sequence[str]) -> None:
        """Run ``deploy install`` with ``arguments``. The wheel goes into ``environment``, unless that is ""."""
        words = shlex.join([_SCRIPT, role, environment or "-", self._all_uploads, str(lock_seconds), *arguments])
        # If another rollout has deleted the directory, any user can create it again. Root must not run that script.
        command = f"cd {self._path}; test -O .; {self._delete_at_exit}; $(command -v sudo || :) sh {words}"
        # sudo asks for a password only on a terminal. At its default log level, ssh announces the end of a terminal.
        if os.isatty(0):
            code = self._run(["-t", "-o", "LogLevel=ERROR"], command, None)
        else:
            code = self._run(["-T"], command, b"")
        if code:
            error = InvalidArgument if code == EXIT_USAGE else Conflict
            raise error(f"the installation failed on {self._address}; see the lines above")

    def discard(self) -> None:
        """Try to delete the directory, without asking for a password."""
        command = self._command(["-T", "-o", "BatchMode=yes"], f"rm -rf {self._path}")
        with suppress(subprocess.TimeoutExpired):
            subprocess.run(command, input=b"", capture_output=True, timeout=CLEANUP_SECONDS_MAX, check=False)

    def _command(self, options: Sequence[str], command: str) -> list[str]:
        # The login's shell may be fish or csh, which share only the quoting with sh.
        return [*_SSH, *options, self._address, shlex.join(["sh", "-ec", command])]

    def _run(self, options: Sequence[str], command: str, data: bytes | None) -> int:
        """Return the exit code of ``command``, which reads ``data``, or the operator's terminal for None."""
        with subprocess.Popen(self._command(options, command), stdin=None if data is None else subprocess.PIPE) as ssh:
            try:
                ssh.communicate(data)
            finally:
                ssh.terminate()  # After SIGKILL, ssh would leave the terminal in raw mode.
        if ssh.returncode == EXIT_INTERRUPTED:
            raise KeyboardInterrupt  # On a terminal, Ctrl-C reaches only the machine.
        if ssh.returncode == _EXIT_SSH_FAILED or ssh.returncode < 0:
            raise Unavailable(f"the connection to {self._address} failed: check that ssh {self._address} logs you in")
        return ssh.returncode


def _archive(files: Mapping[Path, bytes]) -> bytes:
    """Return a tar archive. It is built in memory, so that the operator's computer gets no further copy of a key."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, data in files.items():
            entry = tarfile.TarInfo(str(path))
            entry.size, entry.mode = len(data), PRIVATE
            archive.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()
