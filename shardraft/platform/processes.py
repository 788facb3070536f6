"""Forks, and child processes that run the same code as their parent."""

from __future__ import annotations

import os
import site
import sys
import sysconfig
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

NEEDS_WSL: Final = "needs Linux or macOS; on Windows, run it in WSL (https://learn.microsoft.com/windows/wsl/install)"


def after_fork_in_child(callback: Callable[[], object]) -> None:
    """Run ``callback`` in the child of every fork, on systems that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)


def process_exists(pid: int) -> bool:
    """Returns whether a process with this id exists. POSIX only."""
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        pass  # It belongs to another user.
    return True


def child_environment() -> dict[str, str]:
    """Return an environment in which ``python -m shardraft`` runs this process's code, in any working directory.

    The child's module path keeps the order of ``sys.path``, so that nothing next to our packages shadows the standard
    library.
    """
    specs = [find_spec(package) for package in ("shardraft", "shardraft_router")]
    roots = [os.path.realpath(Path(spec.origin).parents[1]) for spec in specs if spec and spec.origin]
    configured = _resolved(os.environ.get("PYTHONPATH", "").split(os.pathsep))
    with suppress(OSError):
        configured = [entry for entry in configured if entry != os.getcwd()]
    libraries = [sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages()]
    wanted = {*roots, *configured, *_resolved(libraries)}
    path = [entry for entry in _resolved(sys.path) if entry in wanted or entry.endswith("lib-dynload")]
    path = [root for root in roots if root not in path] + path
    return {**os.environ, "PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(dict.fromkeys(path))}


def _resolved(entries: list[str]) -> list[str]:
    resolved = []
    for entry in entries:
        with suppress(OSError):  # Resolving a relative path fails if the working directory was deleted.
            resolved.append(os.path.realpath(entry))
    return resolved
