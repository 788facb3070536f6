"""Reaps the processes that a supervisor inherits as process 1 of a container, and that would otherwise stay zombies.

They are the children of a gateway that has died, and what probes and ``docker exec`` leave behind. A plain
``waitpid(-1)`` would also take the exit codes of the supervisor's own children, so those are registered here.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable
from contextlib import suppress
from typing import Final

import trio

REAP_SECONDS: Final = 1.0
"""The interval for reaping. A handler of SIGCHLD would not do, because one process may run several supervisors."""


class Reaper:
    """The children that this process has started itself. All its supervisors share ``REAPER``."""

    def __init__(self) -> None:
        self._own: dict[int, trio.Process] = {}
        self._starting = 0
        """The number of children that may exist already, but whose ids are not known yet."""

    async def register(self, starting: Awaitable[trio.Process]) -> trio.Process:
        """Await the start of a child, whose exit code is then kept for its owner."""
        self._starting += 1
        try:
            process = await starting
        finally:
            self._starting -= 1
        self._own = {pid: each for pid, each in self._own.items() if each.returncode is None}
        self._own[process.pid] = process
        return process

    async def run(self) -> None:
        """Reap orphans until cancelled. Returns at once unless this is process 1."""
        while os.getpid() == 1:
            self.reap()
            await trio.sleep(REAP_SECONDS)

    def reap(self) -> None:
        if sys.platform == "linux":  # macOS lacks ``waitid``, and runs no program as process 1.
            with suppress(ChildProcessError):  # This process has no children.
                peek = os.WEXITED | os.WNOHANG | os.WNOWAIT
                while not self._starting and (exited := os.waitid(os.P_ALL, 0, peek)):
                    if own := self._own.pop(exited.si_pid, None):
                        own.poll()
                    else:
                        os.waitpid(exited.si_pid, 0)


REAPER: Final = Reaper()
