"""``python -m bench.evicting_host ARGUMENTS``: the ``shardraft`` command, with a state that a benchmark can evict.

The kernel does not evict pages that a process has mapped. So on SIGUSR1, the host releases the pages of its state file
and prints an empty line. Idle merges and the scrub are off, because their reads would count towards other operations.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import runpy
import signal
from pathlib import Path

from shardraft.storage import maintenance


def release_pages(*_: object) -> None:
    for line in Path("/proc/self/maps").read_text().splitlines():
        if line.endswith("/data.mdb"):
            start, end = (int(each, 16) for each in line.split()[0].split("-"))
            ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), mmap.MADV_DONTNEED)
    os.write(1, b"\n")


if __name__ == "__main__":
    vars(maintenance)["IDLE_SECONDS"] = 86_400.0
    signal.signal(signal.SIGUSR1, release_pages)
    runpy.run_module("shardraft", run_name="__main__")
