"""Runs the start checks of a host or learner on files that are not installed yet.

The checks run in a transient unit with the user and the sandbox of the service. There, a copy of the configuration
directory with the new files takes the place of the installed one.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from shardraft.deploy.installing import installed_files as installed
from shardraft.deploy.installing.system import System
from shardraft.deploy.manifest import CONFIG_DIR
from shardraft.errors import Conflict

CHECK_SECONDS_MAX: Final = 120
STAGING_PREFIX: Final = "shardraft-check-"
_ACCESS_SETTINGS: Final = re.compile(
    r"User|Group|SupplementaryGroups|AmbientCapabilities|NoNewPrivileges|Environment|EnvironmentFile|WorkingDirectory"
    r"|Private(Devices|Tmp)|Protect(Home|System)|(Bind|BindReadOnly|Inaccessible)Paths|LoadCredential"
)
"""The settings of a unit that decide which options a process gets, and which files and ports it can open."""


def why_not_start(
    system: System, command: Sequence[str], settings: Iterable[tuple[str, str]], files: Mapping[Path, bytes], group: int
) -> str:
    """Return why ``command`` would not start in a unit with ``settings`` once ``files`` are installed, or ""."""
    with tempfile.TemporaryDirectory(prefix=STAGING_PREFIX, dir=system.lock_path.parent) as folder:
        copy, output = Path(folder, "config"), Path(folder, "output")
        _stage(system.config_dir, copy, files, group)
        output.touch()
        properties = [
            # systemd reads an environment file outside the sandbox.
            f"{name}={value.replace(str(CONFIG_DIR), str(copy)) if name == 'EnvironmentFile' else value}"
            for name, value in settings
            if _ACCESS_SETTINGS.fullmatch(name)
        ]
        properties += [f"BindReadOnlyPaths={copy}:{CONFIG_DIR}", f"StandardOutput=file:{output}"]
        properties += ["Type=oneshot", f"TimeoutStartSec={CHECK_SECONDS_MAX}", "Description=shardraft start check"]
        options = ["--quiet", "--collect", *(f"--property={each}" for each in properties)]
        try:
            system.run("systemd-run", *options, *command, "--check-start")
        except Conflict as error:
            lines = output.read_text(errors="replace").splitlines()
            errors = [line.removeprefix("error: ") for line in lines if line.startswith("error: ")]
            return (errors or lines or [str(error).rpartition("--check-start failed: ")[2] or "the check failed"])[-1]
    return ""


def _stage(config_dir: Path, copy: Path, files: Mapping[Path, bytes], group: int) -> None:
    # The operator may have put further files there, and their owners decide whether the service can read them.
    shutil.copytree(config_dir, copy, symlinks=True)
    for path in (copy, *copy.rglob("*")):
        status = (config_dir / path.relative_to(copy)).lstat()
        os.chown(path, status.st_uid, status.st_gid, follow_symlinks=False)
    for name, data in files.items():
        for parent in (copy / each for each in reversed(name.parents)):
            if parent.is_symlink():  # A write through the link would replace an installed file.
                parent.unlink()
            parent.mkdir(exist_ok=True)
            installed.set_access(parent, installed.DIRECTORY_MODE, group)
        (copy / name).unlink(missing_ok=True)
        (copy / name).write_bytes(data)
        installed.set_access(copy / name, installed.FILE_MODE, group)
