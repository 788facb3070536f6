"""Group commit: joins the log batches of turns into blocks on the main loop, and passes the blocks to the writer.

A block is started at once if none is in flight, and otherwise half a millisecond after the previous one. Batches that
arrive meanwhile share the next block. So the cost per batch falls as load rises, and a slow disk delays only the writes
(docs/internals/storage.md, "The log").

Work that may be slow or needs exclusive access to the log runs as a job on the log thread, while no block is in flight.
This module is compiled.
"""

from __future__ import annotations

from collections.abc import Callable
from os import strerror
from typing import Final, Protocol

from shardraft.errors import StorageError
from shardraft.host.turn import LogBatch
from shardraft.storage.log.clock import now_us
from shardraft.storage.log.segment import PlacedBlock
from shardraft.storage.log.writers import WRITES_MAX, Writer
from shardraft.types import NEVER_US

SPACING_US: Final = 500
"""The minimum interval between the starts of overlapping block writes.

A disk that syncs faster than this has only one block in flight at a time.
"""
LEARNER_LINGER_US: Final = 3_000
"""How long a learner delays writing a batch to its log, so that later batches can share the write.

No reply to a client depends on a learner's log being durable; the ``FeedAck`` to its parent does wait. An immediate
sync would compete with serving the reads and the child learners that are waiting for the new entries.
"""

Job = Callable[[], Callable[[], None]]
"""A function that runs on the log thread, and returns a callback that then runs on the main loop."""


class LogStore(Protocol):
    """The methods of the store that ``LogCommits`` uses. ``storage.log.log.SegmentedLog`` implements and documents
    them.
    """

    def begin_commit(self, batches: list[LogBatch]) -> PlacedBlock | None: ...

    def end_commit(self, placed: PlacedBlock) -> Callable[[], None] | None: ...

    def fail_commit(self, error: OSError) -> StorageError: ...

    def prepare_log(self) -> Callable[[], None] | None: ...

    def commit_log(self, batches: list[LogBatch]) -> None: ...

    def has_unneeded_log(self) -> bool: ...


class _Waiting:
    """A queued request: the batch of turn ``number`` or, if ``job`` is set, a job for the log thread."""

    def __init__(self, number: int, batch: LogBatch, job: Job | None) -> None:
        self.number = number
        self.batch = batch
        self.job = job


class _InFlightBlock:
    """A block that was passed to the writer, and the numbers of the turns that are durable once the block is."""

    def __init__(self, placed: PlacedBlock, numbers: list[int]) -> None:
        self.placed = placed
        self.numbers = numbers


class LogCommits:
    """Schedules all writes to the log. Every method runs on the main loop.

    ``on_committed`` receives the numbers of the turns that have become durable, in order. ``on_failure`` receives the
    first error, after which no block is started. ``to_thread`` runs a job on the log thread. A batch that finds the
    queue empty is delayed by ``linger_us``, and later batches join it without extending the delay.
    """

    def __init__(
        self,
        store: LogStore,
        writer: Writer,
        to_thread: Callable[[Job], None],
        on_committed: Callable[[list[int]], None],
        on_failure: Callable[[BaseException], None],
        clock: Callable[[], int] = now_us,
        linger_us: int = 0,
    ) -> None:
        self.due_us = NEVER_US
        """When the caller must next call ``advance``; ``NEVER_US`` if no timer is needed."""
        self._store = store
        self._writer = writer
        self._to_thread = to_thread
        self._on_committed = on_committed
        self._on_failure = on_failure
        self._clock = clock
        self._waiting: list[_Waiting] = []
        """The batches and jobs that have not been started, in arrival order."""
        self._in_flight: list[_InFlightBlock] = []
        """The blocks that the writer has not reported yet, oldest first; at most ``WRITES_MAX``."""
        self._linger_us = linger_us
        self._lingers_until_us = 0
        self._begun_us = 0
        """When the latest block was passed to the writer."""
        self._is_job_running = False
        """Whether an exclusive job is running on the log thread. While one is, no block is in flight or started."""
        self._needs_thread = False
        """Whether the batches at the front of the queue must be committed on the log thread, once no block is in
        flight.
        """
        self._is_preparing = False
        """Whether the log thread is sealing a segment or preallocating the next segment (``prepare_log``).

        Unlike an exclusive job, this work may run while blocks are in flight.
        """
        self._has_failed = False

    def commit(self, number: int, batch: LogBatch) -> None:
        """Queue the batch of turn ``number``. ``on_committed`` is called with that number once the batch is durable."""
        if self._linger_us and not self._waiting:
            self._lingers_until_us = self._clock() + self._linger_us
        self._waiting.append(_Waiting(number, batch, None))
        self.advance()

    def submit(self, job: Job) -> None:
        """Run ``job`` on the log thread with exclusive access to the log, once all earlier batches are durable."""
        self._waiting.append(_Waiting(0, _NO_BATCH, job))
        self.advance()

    def poll_writer(self) -> None:
        """Collect the writer's finished writes, report the turns that are durable, and start queued work."""
        finished = self._writer.take_finished()
        if finished and not self._has_failed:
            self._end(finished)
            self.advance()

    def advance(self) -> None:
        """Start as many of the queued batches and jobs as is allowed now, and update ``due_us``."""
        self.due_us = NEVER_US
        while self._waiting and not self._is_job_running and not self._has_failed:
            if self._linger_us and self._clock() < self._lingers_until_us:
                self.due_us = self._lingers_until_us
                return
            if self._in_flight and not self._may_overlap():
                return
            if self._waiting[0].job is not None:
                self._run_job()
            else:
                self._begin()
        is_idle = not self._in_flight and not self._is_job_running and not self._has_failed
        if is_idle and self._store.has_unneeded_log():
            # A segment that is no longer needed may be deleted only after a block has recorded its release. An idle
            # host may write no block for a long time, so write a block that contains only the releases.
            self._begin_block([], [])

    def _may_overlap(self) -> bool:
        """Returns whether the front of the queue may be started while blocks are in flight.

        Sets ``due_us`` if the only obstacle is ``SPACING_US``.
        """
        if self._needs_thread or self._waiting[0].job is not None or len(self._in_flight) >= WRITES_MAX:
            return False
        due_us = self._begun_us + SPACING_US
        if self._clock() < due_us:
            self.due_us = due_us
            return False
        return True

    def _begin(self) -> None:
        """Commit the queued batches that precede the first queued job."""
        numbers: list[int] = []
        batches: list[LogBatch] = []
        for waiting in self._waiting:
            if waiting.job is not None:
                break
            numbers.append(waiting.number)
            if waiting.batch.writes or waiting.batch.compactions:
                batches.append(waiting.batch)
        if not batches:
            self._dequeue(len(numbers))
            self._report_empty(numbers)
            return
        self._begin_block(numbers, batches)

    def _begin_block(self, numbers: list[int], batches: list[LogBatch]) -> None:
        """Pass the batches to the writer as one block.

        If the store cannot build that block on the main loop, commit them on the log thread once no block is in flight.
        """
        placed: PlacedBlock | None = None
        try:
            if not self._needs_thread:
                placed = self._store.begin_commit(batches)
            if placed is not None:
                self._writer.write(placed.fd, placed.parts, placed.at)
        except Exception as error:  # Any error here must stop the process.
            self._fail(error)
            return
        if placed is not None:
            self._dequeue(len(numbers))
            self._begun_us = self._clock()
            self._in_flight.append(_InFlightBlock(placed, numbers))
        elif self._in_flight:
            self._needs_thread = True
        else:
            self._dequeue(len(numbers))
            self._commit_on_thread(numbers, batches)

    def _dequeue(self, count: int) -> None:
        self._waiting = self._waiting[count:]

    def _report_empty(self, numbers: list[int]) -> None:
        """Report turns that wrote nothing as committed, but only after the blocks in flight, to keep turns in order."""
        if self._in_flight:
            self._in_flight[-1].numbers += numbers
        else:
            self._on_committed(numbers)

    def _commit_on_thread(self, numbers: list[int], batches: list[LogBatch]) -> None:
        store, on_committed = self._store, self._on_committed
        self._needs_thread = False
        self._run_exclusively(_job_of(lambda: store.commit_log(batches), lambda: on_committed(numbers)))

    def _prepare(self) -> None:
        """Run the store's next background step on the log thread, if any. Commits continue meanwhile."""
        work = None if self._is_preparing or self._has_failed else self._store.prepare_log()
        if work is None:
            return
        self._is_preparing = True
        self._to_thread(_job_of(work, self._continue_preparing))

    def _continue_preparing(self) -> None:
        self._is_preparing = False
        self._prepare()

    def _run_job(self) -> None:
        job = self._waiting.pop(0).job
        assert job is not None, "the first waiting item must be a job"
        self._run_exclusively(job)

    def _run_exclusively(self, job: Job) -> None:
        """Run a job on the log thread, and start nothing else until its callback has run on the main loop."""
        self._is_job_running = True

        def exclusive() -> Callable[[], None]:
            result = job()

            def end() -> None:
                self._is_job_running = False
                result()
                self.advance()  # First, so that a commit that has waited for this job does not wait for a step too.
                self._prepare()

            return end

        self._to_thread(exclusive)

    def _end(self, errors: list[int]) -> None:
        """Process the results of the oldest writes in flight: 0 or an ``errno`` each.

        No block from the first failed write on is reported as durable, even if its own write succeeded.
        """
        durable: list[int] = []
        for error in errors:
            if error:
                self._fail(self._store.fail_commit(OSError(error, strerror(error))))
                break
            block = self._in_flight.pop(0)
            durable += block.numbers
            try:
                removal = self._store.end_commit(block.placed)
            except Exception as failure:  # A write on the log thread has failed. This block is still durable.
                self._fail(failure)
                break
            if removal is not None:
                self._to_thread(_job_of(removal, nothing))
        if durable:
            self._on_committed(durable)

    def _fail(self, error: BaseException) -> None:
        self._has_failed = True
        self._on_failure(error)


def _job_of(work: Callable[[], None], end: Callable[[], None]) -> Job:
    """Return a job that runs ``work`` on the log thread, and then ``end`` on the main loop."""

    def job() -> Callable[[], None]:
        work()
        return end

    return job


def nothing() -> None:
    """The callback of a job whose completion needs no action."""


_NO_BATCH: Final = LogBatch()
