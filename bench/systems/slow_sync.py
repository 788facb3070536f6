"""Simulates a slow disk by adding a delay to every sync and synchronous write of a server.

A wrapper (``slow_sync.c``) delays the system calls themselves. So the servers run unmodified, and etcd, which bypasses
the C library, gets the same disk as shardraft. It needs Linux 5.19.
"""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path

from bench.harness.launching import StartError

SOURCE = Path(__file__).with_suffix(".c")


class SlowDisk:
    """The delay for all commands that begin with ``wrapper``.

    The wrapper is compiled into ``directory``. Raises ``StartError`` if there is no C compiler.
    """

    def __init__(self, directory: Path, delay_ms: float = 0) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        program, self._delay_file = directory.absolute() / "slow_sync", directory.absolute() / "sync-delay"
        command = ["cc", "-O2", "-pthread", "-o", str(program), str(SOURCE)]
        try:
            subprocess.run(command, check=True, capture_output=True, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise StartError(f"a slow disk needs a C compiler: {getattr(error, 'stderr', None) or error}") from error
        self._delay_file.touch()
        self.set_delay(delay_ms)
        self.wrapper = (str(program), str(self._delay_file))

    def set_delay(self, delay_ms: float) -> None:
        """Change the delay of all later syncs, also in servers that are running."""
        with self._delay_file.open("r+b") as file:  # Truncation would let a sync pass without a delay.
            file.write(struct.pack("q", round(delay_ms * 1e6)))
