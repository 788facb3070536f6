"""Describes the machine that runs the benchmark, because results are meaningless without it."""

from __future__ import annotations

import os
import platform
import statistics
import time
from pathlib import Path

SYNCS = 200
MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "overlay"})


def file_system_of(directory: Path) -> str:
    """Return the type of the file system that contains ``directory``."""
    path = directory.resolve()
    best = ("", "unknown")
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount_point, kind, *_ = line.split()
        if path.is_relative_to(mount_point) and len(mount_point) >= len(best[0]):
            best = (mount_point, kind)
    return best[1]


def sync_ms(directory: Path) -> float:
    """Return the median time to append and sync 4 KiB."""
    path = directory / "sync-probe"
    times = []
    with open(path, "wb", buffering=0) as file:
        for _ in range(SYNCS):
            begun = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - begun)
    path.unlink()
    return 1000 * statistics.median(times)


def describe_machine(directory: Path) -> str:
    """Return one sentence with the cores, memory, operating system, file system, sync latency and load average."""
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)
    kind = file_system_of(directory)
    warning = ", where a sync means nothing" if kind in MEMORY_FILE_SYSTEMS else ""
    return (
        f"{os.cpu_count()} cores, {memory_gib:.0f} GiB, {platform.system()} {platform.release()}, "
        f"data on {kind}{warning}; "
        f"4 KiB appended and synced in {sync_ms(directory):.2f} ms (median); load average {os.getloadavg()[0]:.1f}."
    )
