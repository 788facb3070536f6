"""A monotonic clock that keeps running while the machine is suspended, as leases and freshness proofs require."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final


def _choose_clock() -> Callable[[], int]:
    if sys.platform != "win32" and hasattr(time, "clock_gettime_ns"):
        # On macOS CLOCK_MONOTONIC includes sleep (clock_gettime(3)), while time.monotonic() does not.
        return partial(time.clock_gettime_ns, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return time.perf_counter_ns  # On Windows this is QueryPerformanceCounter, which includes standby and hibernation.


_now_ns: Final = _choose_clock()


def now_us_in_python() -> int:
    return _now_ns() // 1000


try:
    from shardraft.platform.system_calls import now_us as now_us
except ModuleNotFoundError:  # A source checkout has no extension module.
    now_us = now_us_in_python


def other_thread_cpu_seconds(thread_id: int) -> float:
    """The CPU time of another thread or, where that is not available, of all other threads together."""
    if sys.platform == "linux" and hasattr(time, "pthread_getcpuclockid"):
        return time.clock_gettime(time.pthread_getcpuclockid(thread_id))
    return time.process_time() - time.thread_time()


def boot_id() -> str:
    """Return a text that changes at each boot of the machine, or "" if the system provides none."""
    if sys.platform == "darwin":
        import ctypes

        text = ctypes.create_string_buffer(64)
        size = ctypes.c_size_t(len(text))
        ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", text, ctypes.byref(size), None, ctypes.c_size_t(0))
        return text.value.decode()
    return _read_kernel_file("/proc/sys/kernel/random/boot_id").strip()


def namespace_offset_us() -> int:
    """Return how far ``now_us`` is ahead of the machine's boot clock, which a Linux time namespace can shift."""
    for line in _read_kernel_file("/proc/self/timens_offsets").splitlines():
        clock, seconds, nanoseconds = line.split()
        if clock == "boottime":
            return int(seconds) * 1_000_000 + int(nanoseconds) // 1000
    return 0


def _read_kernel_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return file.read().decode()
    except OSError:
        return ""


def cpu_wait_us() -> int | None:
    """Return the total time for which this thread has waited for a CPU, or None if the system does not report it."""
    fields = _read_kernel_file("/proc/thread-self/schedstat").split()
    return int(fields[1]) // 1000 if len(fields) > 1 else None
