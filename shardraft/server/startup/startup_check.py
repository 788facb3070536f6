"""Reports the progress of the check of a large state at startup, and lets a signal interrupt it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from shardraft.platform.standard_error import drain_log
from shardraft.server.startup.systemd import notify
from shardraft.server.telemetry import Telemetry
from shardraft.storage.directory import DataDirectory
from shardraft.storage.inspection import DATA_NAME
from shardraft.storage.state.pages import OnChecked

LONG_CHECK_BYTES_MIN: Final = 256 << 20
"""At startup, checking a state file of at least this size is logged, because it takes a noticeable time."""
REPORT_SECONDS: Final = 5.0
"""The time between two reports of progress."""
_EXTENSION_US: Final = 300_000_000
"""Each report asks systemd to wait this much longer. The last one must also cover the recovery of the log."""


class CheckProgress:
    """Writes the progress of the check to the log and to the status of the systemd unit."""

    def __init__(self, size_bytes: int, telemetry: Telemetry, clock: Callable[[], float] = time.monotonic) -> None:
        self._mib = size_bytes >> 20
        self._telemetry = telemetry
        self._clock = clock
        self._due = clock()

    def report(self, fraction: float) -> None:
        if self._clock() < self._due and fraction < 1:
            return
        self._due, percent = self._clock() + REPORT_SECONDS, int(100 * fraction)
        self._telemetry.log("checking-state", mib=self._mib, percent=percent)
        status = f"checking the state: {percent} % of {self._mib:,} MiB" if fraction < 1 else "recovering the log"
        notify(f"STATUS={status}\nEXTEND_TIMEOUT_USEC={_EXTENSION_US}", self._telemetry)


@contextmanager
def long_check(data_dir: Path, telemetry: Telemetry) -> Iterator[OnChecked]:
    """Yield the progress callback for a large state, and exit immediately on SIGTERM or SIGINT meanwhile.

    Opening the store reads the whole state and blocks the event loop, so trio cannot handle signals.
    """
    path = DataDirectory(data_dir).state / DATA_NAME
    size_bytes = os.path.getsize(path) if os.path.isfile(path) else 0
    if size_bytes < LONG_CHECK_BYTES_MIN:
        yield None
        return

    def stop(number: int, _frame: object) -> None:
        telemetry.log("stopped", signal=signal.Signals(number).name)
        drain_log()
        os._exit(0)  # It is safe to exit at any point of startup.

    handlers = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    progress = CheckProgress(size_bytes, telemetry)
    progress.report(0)
    try:
        yield progress.report
    finally:
        notify("STATUS=", telemetry)
        for number, handler in handlers.items():
            signal.signal(number, handler)
