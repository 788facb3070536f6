"""Reaps the supervisor and its host if this process has become their parent.

The supervisor detaches, so its parent is PID 1 or a subreaper. In a container, that is often the application itself.
The supervisor and its host have their own process group, so waiting for that group never takes the exit status of one
of the application's children.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from shardraft.embedding.directory import SUPERVISOR_MODULE

_POLL_SECONDS: Final = 0.2


class ProcessGroups:
    """The process groups of supervisors that are children of this process. It is empty in most applications."""

    def __init__(self) -> None:
        self.ids: set[int] = set()

    def add_supervisor(self, pid: int | None) -> None:
        """Add the group of a supervisor that any process may have started, if it is a child of this process."""
        if sys.platform == "linux" and pid:
            with suppress(OSError):
                os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)  # Raises unless it is a child.
                # A supervisor in another container may have the same pid as an unrelated child.
                if SUPERVISOR_MODULE.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                    self.ids.add(os.getpgid(pid))

    def reap(self) -> bool:
        """Reap the processes that have exited. Returns whether no child remains in any group."""
        for group in list(self.ids):
            try:
                while os.waitpid(-group, os.WNOHANG)[0]:
                    pass
            except ChildProcessError:
                self.ids.discard(group)
        return not self.ids


class _BackgroundReaper:
    """Reaps the supervisors that keep running for other users after this process has closed their directories."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._groups = ProcessGroups()
        self._lock = threading.RLock()
        self._is_running = False

    def take(self, groups: ProcessGroups) -> None:
        if groups.reap():
            return
        with self._lock, suppress(RuntimeError):  # No thread can start while the interpreter exits.
            self._groups.ids |= groups.ids
            if not self._is_running:
                threading.Thread(target=self._run, name="shardraft reaper", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while True:
            time.sleep(_POLL_SECONDS)  # A blocking ``waitpid`` would stop all greenlets under gevent.
            with self._lock:
                if self._groups.reap():
                    self._is_running = False
                    return


BACKGROUND_REAPER: Final = _BackgroundReaper()
os.register_at_fork(after_in_child=BACKGROUND_REAPER.reset)
