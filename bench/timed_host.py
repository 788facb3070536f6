"""Runs ``shardraft`` and measures the steps of its main loop: ``python -m bench.timed_host REPORT ARGUMENT...``.

A *step* is the time from when trio resumes a task until the task yields. Here the main loop always yields after
4 ms, so its longest step is a close upper bound on the longest turn. Steps also include reading sockets, collecting
garbage, and the work of all other tasks, which delay heartbeats as much as a turn does.

When a step ends after SIGUSR1, the longest step since the previous report is written to the file ``REPORT`` as JSON.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from functools import partial
from pathlib import Path
from unittest import mock

import trio

from shardraft.cli.main import main
from shardraft.server.loop import collector, inbox

YOUNG_COLLECTIONS = 30
"""All objects are collected twice a minute instead of every ten minutes, so that a run includes that pause."""


class StepTimer(trio.abc.Instrument):
    """Records the longest task step, both in CPU time of the loop's thread and in elapsed time."""

    def __init__(self, report: Path) -> None:
        self._report = report
        self._began = self._began_cpu = 0.0
        self._longest = self._longest_cpu = 0.0
        self._is_report_due = False

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._began, self._began_cpu = time.perf_counter(), time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self._longest = max(self._longest, time.perf_counter() - self._began)
        self._longest_cpu = max(self._longest_cpu, time.thread_time() - self._began_cpu)
        if self._is_report_due:
            self._is_report_due = False
            self._write_report()

    def request_report(self, *_: object) -> None:
        """Only sets a flag: a signal can interrupt ``after_task_step``, which would then restore the former maximum."""
        self._is_report_due = True

    def _write_report(self) -> None:
        unfinished = self._report.with_suffix(".new")
        unfinished.write_text(json.dumps({"seconds": self._longest, "cpu_seconds": self._longest_cpu}))
        unfinished.replace(self._report)
        self._longest = self._longest_cpu = 0.0


if __name__ == "__main__":
    timer = StepTimer(Path(sys.argv.pop(1)))
    signal.signal(signal.SIGUSR1, timer.request_report)
    with (
        mock.patch.object(trio, "run", partial(trio.run, instruments=[timer])),
        mock.patch.object(inbox, "OTHERS_WAIT_US_MAX", inbox.OTHERS_WAIT_US_MIN),
        mock.patch.object(collector, "YOUNG_COLLECTIONS_MAX", YOUNG_COLLECTIONS),
    ):
        main()
