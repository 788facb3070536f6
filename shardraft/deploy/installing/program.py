"""Finds the ``shardraft`` that is running, and checks that a service can execute it."""

from __future__ import annotations

import os
import re
import site
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import shardraft
from shardraft.errors import InvalidArgument

HIDDEN: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""The directories that ProtectHome and PrivateTmp in the units hide from a service."""
ENVIRONMENTS: Final = "/opt/shardraft"
"""The directory in which ``deploy rollout`` creates a virtual environment for each wheel."""
_REMEDY: Final = "install shardraft into /opt/shardraft with /usr/bin/python3 -m venv, and run it from there"
_TRIAL_SECONDS_MAX: Final = 120


def running_program() -> tuple[str, ...]:
    """Return the command that runs this installation of shardraft."""
    script = Path(os.path.abspath(sys.argv[0]))
    if script.name == "shardraft" and script.is_file():
        # A rollout writes its environment into the unit. The path of a link would change the unit, and cause a restart.
        is_rolled_out = script.resolve().match(f"{ENVIRONMENTS}/*-????????/bin/shardraft")
        return (str(script.resolve() if is_rolled_out else script),)
    return (os.path.abspath(sys.executable), "-m", "shardraft")


def installation_stamp() -> list[tuple[str, int, int, int]]:
    """Return a value that changes when Python, shardraft or another package is replaced, even by the same version.

    A running service imports some modules late, and would then mix two installations.
    """
    package = Path(shardraft.__path__[0])
    paths = {Path(sys.executable), *(path for suffix in ("py", "so") for path in package.rglob(f"*.{suffix}"))}
    for folder in (package.parent, *map(Path, site.getsitepackages())):
        paths.update(folder.glob("*.dist-info/RECORD"))
    statuses = [(str(path), path.stat()) for path in sorted(paths)]
    return [(name, status.st_ino, status.st_mtime_ns, status.st_size) for name, status in statuses]


def check_visible(program: Sequence[str]) -> None:
    """Raise ``InvalidArgument`` if a unit cannot name ``program``, or its sandbox hides a part of this installation."""
    if not program[0].isprintable() or re.search(r"""["'\\]""", program[0]):
        raise InvalidArgument(f"systemd rejects the special characters in {program[0]!r}: {_REMEDY}")
    if hidden := find_hidden([program[0], sys.executable, sys.base_prefix, *shardraft.__path__]):
        raise InvalidArgument(
            f"the service could not run this shardraft, because its unit hides home and temporary directories, and "
            f"so {hidden}: {_REMEDY}"
        )


def find_hidden(paths: Iterable[str]) -> Path | None:
    """Return the first path, or target of a link, that a service cannot see."""
    candidates = (each for path in map(Path, paths) for each in (path, path.resolve()))
    return next((path for path in candidates if any(map(path.is_relative_to, HIDDEN))), None)


def check_executable(program: Sequence[str], user: int, group: int) -> None:
    """Raise ``InvalidArgument`` unless ``user`` can run ``program`` without the caller's environment."""
    try:
        trial = subprocess.run(
            [*program, "host", "--help"],
            user=user,
            group=group,
            extra_groups=[],
            env={},
            cwd="/",
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_TRIAL_SECONDS_MAX,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = str(error)
    else:
        if trial.returncode == 0:
            return
        cause = trial.stderr.strip().rpartition("\n")[2] or f"exit code {trial.returncode}"
    raise InvalidArgument(
        f"the user of the service cannot run {program[0]} ({cause}): make its files readable for all, or {_REMEDY}"
    )
