"""Measures how long the main loop is busy, for the planner and the metrics."""

from __future__ import annotations

import time
from collections.abc import Callable

from shardraft.host.control.busy_time import LoopUsage
from shardraft.storage.log.clock import now_us


class LoopMeter:
    """Derives the busy time from ``idle_us``, the total time that the loop has waited. Use it on the main thread."""

    def __init__(self, idle_us: Callable[[], int]) -> None:
        self._idle_us = idle_us
        self._last = LoopUsage(now_us(), 0, time.thread_time_ns() // 1000, 0)
        self._last_idle_us = idle_us()

    def measure(self, snapshot_chunks: int) -> LoopUsage:
        last, at_us, idle_us, cpu_us = self._last, now_us(), self._idle_us(), time.thread_time_ns() // 1000
        awake_us = at_us - last.at_us - (idle_us - self._last_idle_us)
        # Other tasks, such as handshakes, run while the loop waits in trio. Only the thread's CPU time shows them.
        busy_us = last.busy_us + max(awake_us, cpu_us - last.cpu_us)
        self._last, self._last_idle_us = LoopUsage(at_us, busy_us, cpu_us, snapshot_chunks), idle_us
        return self._last
