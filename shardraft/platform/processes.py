"""Forks, the memory and cores of this process, and child processes that run the same code as their parent."""

from __future__ import annotations

import mmap
import os
import site
import sys
import sysconfig
from collections.abc import Callable, Iterator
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


def strip_traceback_border(line: str) -> str:
    """Remove the border that Python draws around an exception group from a line of a child's output.

    The last line that keeps any text then names the error, as in an ordinary traceback.
    """
    return line.lstrip(" |+-")


def resident_bytes() -> int | None:
    """Return the resident memory of this process, or None on a system without Linux's ``/proc``."""
    try:
        with open("/proc/self/statm", "rb", buffering=0) as file:
            return int(file.read(256).split()[1]) * mmap.PAGESIZE
    except OSError:
        return None


def machine_memory_bytes(root: Path = Path("/")) -> int | None:
    """Return the machine's memory, or the limit of this process's control groups if it is lower. None if unknown."""
    limits = []
    with suppress(OSError, ValueError):
        limits.append(os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE)
    for group, is_v1 in _control_groups(root):
        for name in ("memory.limit_in_bytes",) if is_v1 else ("memory.max", "memory.high"):
            with suppress(OSError, ValueError):  # The group has no such file, or no limit.
                limits.append(int((group / name).read_text()))
    return min(limits, default=None)


def usable_cores(root: Path = Path("/")) -> float:
    """Return the number of cores that this process may run on, or the CPU quota of its control groups if lower."""
    limits: list[float] = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group, is_v1 in _control_groups(root):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_v1 else ("cpu.max",)
        with suppress(OSError, ValueError):  # The group has no such file, or no quota.
            quota_us, period_us = (int(word) for name in names for word in (group / name).read_text().split())
            if quota_us > 0:
                limits.append(quota_us / period_us)
    return min(limits)


def _control_groups(root: Path) -> Iterator[tuple[Path, bool]]:
    """Yield the directory of each control group that encloses this process, and whether it belongs to cgroup v1."""
    with suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, name = line.split(":", 2)
            group = Path(name.lstrip("/"))
            for each in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controller / each, bool(controller)


def child_environment() -> dict[str, str]:
    """Return an environment in which ``python -m shardraft`` runs this process's code, in any working directory.

    The child finds the packages that this process finds, including those that a packager such as PEX has put on
    ``sys.path``, and in the same order. But the program's own modules must not shadow any library. So the working
    directory is left out, the script's directory comes last, and other additions follow the standard library.
    """
    specs = [find_spec(package) for package in ("shardraft", "shardraft_router")]
    roots = [os.path.realpath(Path(spec.origin).parents[1]) for spec in specs if spec and spec.origin]
    working = _resolved([os.curdir])
    configured = [each for each in _resolved(os.environ.get("PYTHONPATH", "").split(os.pathsep)) if each not in working]
    stdlib = os.path.realpath(sysconfig.get_path("stdlib"))
    libraries = {*roots, *configured, stdlib, *_resolved([site.getusersitepackages(), *site.getsitepackages()])}
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    own = {*working, *(os.path.dirname(each) for each in _resolved([script] if script else []))} - libraries
    found = _resolved([entry for entry in sys.path if isinstance(entry, str)])
    standard = [at for at, entry in enumerate(found) if entry == stdlib or entry.endswith("lib-dynload")]
    first = found[: max(standard, default=-1) + 1]
    path = [root for root in roots if root not in found]
    path += [entry for entry in first if entry in libraries or entry.endswith("lib-dynload")]
    path += [entry for entry in found if entry not in own]
    path += [entry for entry in found if entry not in working]
    return {**os.environ, "PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(dict.fromkeys(path))}


def _resolved(entries: list[str]) -> list[str]:
    resolved = []
    for entry in entries:
        with suppress(OSError):  # Resolving a relative path fails if the working directory was deleted.
            resolved.append(os.path.realpath(entry))
    return resolved
