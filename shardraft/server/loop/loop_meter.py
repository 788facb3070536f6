"""Measures how long the main loop is busy or blocked, for the planner and the metrics."""

from __future__ import annotations

import resource
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from shardraft.host.control.busy_time import LoopUsage
from shardraft.host.throttling.detector import CpuUsage
from shardraft.storage.log.clock import now_us

LONGEST_TURN_POLLS: Final = 60
"""The longest turn is reported for this many polls, a second apart, so that a scrape every minute sees it."""


def major_faults() -> int | None:
    """Return how often this thread has waited for the disk to read a mapped page, or None unless on Linux."""
    thread: int | None = getattr(resource, "RUSAGE_THREAD", None)
    return None if thread is None else resource.getrusage(thread).ru_majflt


def cpu_usage() -> CpuUsage:
    """Return the totals from which a host tells throttling from load. Call it on the main thread."""
    return CpuUsage(time.process_time_ns() // 1000, major_faults() or 0)


class LoopMeter:
    """Derives the busy time from ``idle_us``, the total time that the loop has waited. Use it on the main thread."""

    def __init__(self, idle_us: Callable[[], int]) -> None:
        self._idle_us = idle_us
        self._last = LoopUsage(now_us(), 0, time.thread_time_ns() // 1000, 0)
        self._last_idle_us = idle_us()
        self._longest_turns_us: deque[int] = deque(maxlen=LONGEST_TURN_POLLS)

    def longest_turn_us(self, latest_us: int) -> int:
        """Record the longest turn since the previous poll, and return the longest of the recent polls."""
        self._longest_turns_us.append(latest_us)
        return max(self._longest_turns_us)

    def measure(self, snapshot_chunks: int) -> LoopUsage:
        last, at_us, idle_us, cpu_us = self._last, now_us(), self._idle_us(), time.thread_time_ns() // 1000
        awake_us = at_us - last.at_us - (idle_us - self._last_idle_us)
        # Other tasks, such as handshakes, run while the loop waits in trio. Only the thread's CPU time shows them.
        busy_us = last.busy_us + max(awake_us, cpu_us - last.cpu_us)
        self._last, self._last_idle_us = LoopUsage(at_us, busy_us, cpu_us, snapshot_chunks), idle_us
        return self._last
