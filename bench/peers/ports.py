"""The interfaces of a compared system, and helpers for starting one."""

from __future__ import annotations

import re
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Protocol

from bench.harness.launching import Processes, find_program, output_of

NODES: Final = 3
CALL_SECONDS_MAX: Final = 30
LOCK_POLL_SECONDS: Final = 0.005
"""The interval at which a client tries again in a system whose locks have no queue."""


class NotInstalled(Exception):
    """A system's server or client library is missing."""


class Client(Protocol):
    """The blocking client of one worker process."""

    def create(self, key: str, value: bytes) -> None:
        """Write a key that does not exist yet."""
        self.put(key, value)

    def put(self, key: str, value: bytes) -> None: ...

    def get(self, key: str) -> bytes | None:
        """Read with the strongest consistency that the system offers."""

    def increment(self, key: str) -> None: ...

    def lock(self, name: str) -> None:
        """Acquire and release a lock."""

    def values_in(self, directory: str) -> list[bytes]:
        """Return the values of the keys that begin with ``directory`` and a slash, in any order."""


class Peer(Protocol):
    """One system. Its constructor starts nothing, and raises ``NotInstalled``."""

    name: str
    version: str
    writes: str
    """The guarantee of an acknowledged write. ``reads`` and ``locks`` describe the other calls."""
    reads: str
    locks: str
    warm_up_seconds: float = 0.1
    unsupported: tuple[str, ...] = ()
    """The workloads that would give wrong results."""

    def start(self, directory: Path) -> Processes: ...

    def connector(self) -> Callable[[], Client]:
        """Return a picklable function that connects a client. Raises any exception while the system is not ready."""


def library(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise NotInstalled(f"the Python module {name} is not installed: run `make bench-deps`") from None


def program(*names: str) -> str:
    """Return the path of the first of these programs that is installed."""
    for name in names:
        if path := find_program(name):
            return path
    raise NotInstalled(f"{' or '.join(names)} is not on PATH")


def version_from(*command: str) -> str:
    found = re.search(r"\d+(\.\d+)+", output_of(*command))
    if found is None:
        raise NotInstalled(f"{command[0]} does not report a version")
    return found[0]


def is_at_least(version: str, *least: int) -> bool:
    return tuple(map(int, version.split("."))) >= least
