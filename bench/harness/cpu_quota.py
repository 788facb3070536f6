"""Limits processes to a share of a core, like a container's quota, but without the need for root."""

from __future__ import annotations

import multiprocessing
import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.synchronize import Event

from bench.harness.process import cpu_seconds

START_SECONDS_MAX = 60
PERIOD_SECONDS = 0.002
SAVED_SECONDS_MAX = 0.05
"""An idle process saves its share of at most this much time."""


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
