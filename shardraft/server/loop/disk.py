"""The disk threads: one writes the state, one creates snapshots, and one does slow maintenance on the log.

An LMDB write transaction must end on the thread that began it, so exactly one thread writes the state. Most log commits
need no Python thread (``storage.log.commits``). See docs/internals/storage.md, "Threads".
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Final

import trio

from shardraft.errors import StorageError
from shardraft.storage.log.commits import Job

STOP_SECONDS_MAX: Final = 5.0
"""How long ``stop`` waits for a thread. A thread that is still running then is assumed to hang in a disk write."""
CallSoon = Callable[[Callable[[], None]], object]
"""Schedules a callback on the main loop. Safe to call from any thread."""


class DiskThread:
    """A dedicated thread that runs jobs in order, and schedules the callback that each returns on the main loop.

    Any exception in a job is fatal, because after a failed sync a later one may falsely report success. ``on_failure``
    is then called on the main loop, and no further job runs.

    ``maintain`` does a short step of background work, and returns the seconds until it must be called again. It is
    called between jobs, even if more are waiting, so that a busy thread does not starve it.

    ``clock`` returns seconds.
    """

    def __init__(
        self,
        name: str,
        on_failure: Callable[[BaseException], None],
        call_soon: CallSoon,
        *,
        maintain: Callable[[], float] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._queue: SimpleQueue[Job | None] = SimpleQueue()
        self._maintain = maintain
        self._maintain_at = clock()
        self._clock = clock
        self._on_failure = on_failure
        self._call_soon = call_soon
        self._token = trio.lowlevel.current_trio_token()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Job) -> None:
        """Queue ``job`` to run after all previously submitted jobs."""
        self._queue.put(job)

    @property
    def has_queued_jobs(self) -> bool:
        return not self._queue.empty()

    def end_maintenance(self) -> None:
        """Call ``maintain`` no more."""
        self._maintain = None

    async def stop(self) -> bool:
        """Finish the submitted jobs and stop the thread. Returns whether it exited within ``STOP_SECONDS_MAX``."""
        self._queue.put(None)
        await trio.to_thread.run_sync(self._thread.join, STOP_SECONDS_MAX)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            while (job := self._next_job()) is not None:
                self._call_soon(job())
        except BaseException as error:  # Every error here must stop the process.
            failure = error
            try:
                # Use trio's token, not call_soon, because the main loop may have stopped taking turns.
                self._token.run_sync_soon(self._on_failure, failure)
            except trio.RunFinishedError:
                pass  # The process is already exiting.

    def _next_job(self) -> Job | None:
        while (maintain := self._maintain) is not None:
            wait_seconds = self._maintain_at - self._clock()
            if wait_seconds <= 0:
                wait_seconds = maintain()
                self._maintain_at = self._clock() + wait_seconds
            if wait_seconds > 0:
                with suppress(Empty):
                    return self._queue.get(timeout=wait_seconds)
        return self._queue.get()


def as_storage_error(error: BaseException) -> StorageError:
    """Convert a disk failure to the ``StorageError`` that is logged when the process exits."""
    if isinstance(error, StorageError):
        return error
    return StorageError(
        f"the disk failed ({type(error).__name__}: {error}); the process exits without acknowledging further writes"
    )
