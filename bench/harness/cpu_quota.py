"""Limits processes to a share of a core, with a container's real quota or with signals, which need no root."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.synchronize import Event
from pathlib import Path

from bench.harness.process import cpu_seconds

START_SECONDS_MAX = 60
PERIOD_SECONDS = 0.002
SAVED_SECONDS_MAX = 0.05
"""An idle process saves its share of at most this much time."""
CGROUP_PERIOD_US = 100_000
"""The default of both the kernel and Kubernetes."""


@contextmanager
def cgroup_quota(pid: int, share: float) -> Iterator[None]:
    """During the block, keep ``pid`` in a new control group that has ``share`` of a core."""
    lines = [line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines()]
    paths = {name: path for _, names, path in lines for name in names.split(",")}
    is_v1 = "cpu" in paths
    former = Path(f"/sys/fs/cgroup/cpu{paths['cpu']}" if is_v1 else f"/sys/fs/cgroup{paths['']}")
    # In cgroup v2, only the root may have both processes and children with limits.
    group = (former if is_v1 else Path("/sys/fs/cgroup")) / f"shardraft-bench-{pid}"
    group.mkdir()
    try:
        (group / ("cpu.cfs_quota_us" if is_v1 else "cpu.max")).write_text(str(round(share * CGROUP_PERIOD_US)))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(ProcessLookupError):
            (former / "cgroup.procs").write_text(str(pid))
        group.rmdir()


@contextmanager
def cgroup_quotas(pids: Sequence[int], share: float) -> Iterator[None]:
    with ExitStack() as stack:
        for pid in pids:
            stack.enter_context(cgroup_quota(pid, share))
        yield


def can_use_cgroups(share: float) -> bool:
    """Try a quota of ``share``. Even root may lack the CPU controller, and the kernel refuses less than 1 %."""
    with suppress(OSError), cgroup_quota(os.getpid(), share):
        return True
    return False


@contextmanager
def cpu_quota(pids: Sequence[int], share: float) -> Iterator[None]:
    """During the block, stop each of ``pids`` whenever it has used more than ``share`` of a core."""
    context = multiprocessing.get_context("forkserver")
    has_started, is_over = context.Event(), context.Event()
    enforcer = context.Process(target=_enforce, args=(list(pids), share, has_started, is_over), daemon=True)
    enforcer.start()
    try:
        if not has_started.wait(START_SECONDS_MAX):
            raise RuntimeError(f"the process that enforces the CPU quota did not start within {START_SECONDS_MAX} s")
        yield
    finally:
        is_over.set()
        enforcer.join()


def _enforce(pids: list[int], share: float, has_started: Event, is_over: Event) -> None:
    allowed = {pid: cpu_seconds(pid) for pid in pids}
    stopped: set[int] = set()
    last = time.monotonic()
    has_started.set()
    try:
        while not is_over.is_set():
            time.sleep(PERIOD_SECONDS)
            elapsed = time.monotonic() - last
            last += elapsed
            for pid in pids:
                used = cpu_seconds(pid)
                allowed[pid] = min(allowed[pid] + share * elapsed, used + share * SAVED_SECONDS_MAX)
                if (used > allowed[pid]) != (pid in stopped):
                    stopped ^= {pid}
                    os.kill(pid, signal.SIGSTOP if pid in stopped else signal.SIGCONT)
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
