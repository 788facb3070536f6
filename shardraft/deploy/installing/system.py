"""The operating system of the machine that is being installed: its directories, the service's user, and systemd."""

from __future__ import annotations

import os
import pwd
import shlex
import socket
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import attrs

from shardraft.deploy.installing.program import check_executable, check_visible
from shardraft.deploy.locations import ARCHIVE_DIR, DATA_ROOT
from shardraft.deploy.manifest import CONFIG_DIR
from shardraft.errors import Conflict, PermissionDenied

USER: Final = "shardraft"
LOG_LINES: Final = 12
"""The number of log lines that explain a failure."""
_NOBODY: Final = 65_534


@attrs.frozen(slots=True)
class Account:
    user: int
    group: int


@attrs.frozen(slots=True)
class UnitState:
    """What systemd reports about a unit. ``invocation`` is a random id of its latest start."""

    state: str = "inactive"
    substate: str = "dead"
    invocation: str = ""
    is_enabled: bool = False
    status: str = ""
    """The last line that the process of this start has reported."""
    exit_code: int = 0

    @property
    def has_failed(self) -> bool:
        return self.state == "failed" or self.substate.startswith("auto-restart")

    @property
    def is_running(self) -> bool:
        """Whether a process runs. A machine may serve long before all of its processes are up."""
        return self.state != "inactive" and not self.has_failed


class System:
    """Performs the operations that need root."""

    config_dir = CONFIG_DIR
    data_root = DATA_ROOT
    archive_dir = ARCHIVE_DIR
    unit_dir = Path("/etc/systemd/system")
    lock_path = Path("/run/shardraft-install.lock")

    def has_systemd(self) -> bool:
        return Path("/run/systemd/system").is_dir()  # The test that sd_booted(3) documents.

    def check_root(self) -> None:
        if os.geteuid() != 0:
            raise PermissionDenied("installing a machine needs root: run the command with sudo, or add --dry-run")

    def check_program(self, program: Sequence[str]) -> None:
        """Raise ``InvalidArgument`` unless the service can execute ``program``."""
        check_visible(program)
        if os.geteuid() == 0:
            account = self.account() or Account(_NOBODY, _NOBODY)
            check_executable(program, account.user, account.group)

    def has_address(self, address: str) -> bool:
        """Returns whether a process on this machine can listen on a DNS name or an IP address."""
        with suppress(OSError):
            for family, kind, _, _, place in socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM):
                with suppress(OSError), socket.socket(family, kind) as trial:
                    trial.bind(place)
                    return True
        return False

    def account(self) -> Account | None:
        """Return the ids of the service's user, or None if it does not exist."""
        try:
            entry = pwd.getpwnam(USER)
        except KeyError:
            return None
        return Account(entry.pw_uid, entry.pw_gid)

    @contextmanager
    def acting_as(self, account: Account) -> Iterator[None]:
        """Drop root's rights for a block. The service could redirect root's writes in its directories with a link."""
        user, group = os.geteuid(), os.getegid()
        os.setegid(account.group)
        os.seteuid(account.user)
        try:
            yield
        finally:
            os.seteuid(user)
            os.setegid(group)

    def run(self, *command: str) -> str:
        """Run a command, and return its output. Raises ``Conflict`` if it fails."""
        path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
        result = subprocess.run(
            command,
            env=os.environ | {"PATH": path},
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            start_new_session=True,  # Ctrl-C or a hangup must not stop useradd between two of its files.
        )
        if result.returncode:
            raise Conflict(f"{shlex.join(command)} failed: {result.stderr.strip()}")
        return result.stdout

    def unit_state(self, unit: str) -> UnitState:
        if not self.has_systemd():
            return UnitState()
        names = "ActiveState,SubState,InvocationID,UnitFileState,StatusText,ExecMainStatus"
        output = self.run("systemctl", "show", f"--property={names}", unit)
        values = {name: value for name, _, value in (line.partition("=") for line in output.splitlines())}
        is_enabled = values.get("UnitFileState") == "enabled"
        state = UnitState(values["ActiveState"], values["SubState"], values.get("InvocationID", ""), is_enabled)
        return attrs.evolve(state, status=values.get("StatusText", ""), exit_code=int(values.get("ExecMainStatus", 0)))

    def recent_log(self, unit: str) -> list[str]:
        """Return the last lines of a unit's log, or none if the journal is unavailable."""
        try:
            lines = self.run("journalctl", f"--unit={unit}", f"--lines={LOG_LINES}", "--output=cat", "--quiet")
        except (Conflict, OSError):
            return []
        return lines.splitlines()
