"""A job queue with delays, retries and dead letters. To use it, copy this file and pass your handler to ``Queue.work``.

    python examples/job_queue.py work [SECONDS]      # the duration of a job, 1 by default; start several workers
    python examples/job_queue.py submit TEXT...      # the text "fail" makes a job fail
    python examples/job_queue.py later SECONDS TEXT...
    shardraft scan results/
    shardraft scan '{jobs}/dead/'                    # the jobs that have used up their attempts
    python examples/job_queue.py revive ID

All commands use the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of
``shardraft dev``. The queue has these keys:

    {jobs}/payload/ID          the job's payload
    {jobs}/schedule/TIME/ID    when the job is due; the value is the number of attempts so far
    {jobs}/dead/ID             instead of a schedule entry: the error of the job's last attempt

The schedule is sorted by time, so a worker finds due jobs with one short scan, however many others there are. To claim
a job, it moves the entry a few seconds into the future, and repeats that while it works. If the worker crashes, the job
becomes due again. So a job may *run* twice, but only the worker that still holds the claim can store a result.

Times come from the programs' clocks. If those differ by seconds, jobs start early or late, and workers take over each
other's jobs, which uses up attempts. A job is still never lost, and never stores two results.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import sys
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from shardraft_router import Conflict, Delete, Put, Router, ShardraftError, Transaction, blocking, open_router

CLAIM_SECONDS = 10
"""How long the job of a crashed worker waits. Two thirds of this time must outlast a failover."""
ATTEMPTS_MAX = 5
BACKOFF_SECONDS = 1
"""The delay after the first failure. It doubles with each further one, up to BACKOFF_SECONDS_MAX."""
BACKOFF_SECONDS_MAX = 3600
WINDOW_JOBS_MAX = 128
IDLE_SECONDS_MAX = 60

log = logging.getLogger("job_queue")


@dataclass(frozen=True)
class Job:
    id: str
    payload: bytes
    attempt: int


Handler = Callable[[Job], Awaitable[Sequence[Put | Delete]]]
"""Runs a job, and returns the writes to commit with its completion. To fail, it raises an exception.

It must not block the event loop, which renews the claim: use ``asyncio.to_thread`` for blocking work.
"""


@dataclass(frozen=True)
class Entry:
    """A job's key in the schedule. Each change of it names the revision, so only one worker can make that change."""

    key: bytes
    revision: int
    attempts: int

    @property
    def job_id(self) -> str:
        return self.key.rpartition(b"/")[2].decode()

    def deletion(self) -> Delete:
        return Delete(self.key, if_revision=self.revision)


class Queue:
    def __init__(self, name: str = "jobs") -> None:
        # The tag keeps the queue in one shard, so that a scan or a claim involves only that shard.
        self.payloads, self.schedule, self.dead = (f"{{{name}}}/{part}/" for part in ("payload", "schedule", "dead"))
        self._window = 1.0

    def submit(self, transaction: Transaction | blocking.Transaction, payload: bytes, delay_seconds: float = 0) -> str:
        """Add a job if ``transaction`` commits, and return its id. This reads nothing, so it causes no conflict."""
        job_id = uuid.uuid4().hex
        transaction.put(self.payloads + job_id, payload)
        transaction.put(self._key(delay_seconds, job_id), b"0")
        return job_id

    async def revive(self, router: Router, job_id: str) -> None:
        """Give a dead job a new set of attempts. Raises ``KeyError`` if there is no such dead job."""
        error = await router.read(self.dead + job_id)
        if error.value is None:
            raise KeyError(job_id)
        await router.batch([Delete(self.dead + job_id, if_unchanged=error), Put(self._key(0, job_id), b"0")])

    async def work(self, router: Router, handler: Handler) -> None:
        """Run one job after another, until cancelled. For more at once, call this in several tasks or processes."""
        while True:
            try:
                if not await self.run_next(router, handler):
                    await self.wait_until_due(router)
            except ShardraftError as error:
                # Whatever the outcome of the failed call was, each unfinished job is still in the schedule.
                log.warning("a call to the cluster failed: %s", error)
                await asyncio.sleep(1)

    async def run_next(self, router: Router, handler: Handler) -> bool:
        """Try to claim and run a job. Return False if none is due.

        If all workers tried to claim the oldest job, all but one would fail each time. So a worker picks at random
        from a window of the oldest due jobs, which grows after a conflict, and shrinks to one job without conflicts.
        """
        # The claim checks the entry's revision, so the scan need not show whole transactions.
        page = await router.scan_page(prefix=self.schedule, end=self._key(0, ""), limit=int(self._window), whole=False)
        if not page.items:
            return False
        item = random.choice(page.items)
        entry = Entry(item.key, item.revision, int(item.value))
        try:
            if entry.attempts >= ATTEMPTS_MAX:
                await self._fail(router, entry, "the worker stopped, or lost its claim")
            else:
                # The claim counts the attempt, so that a job which crashes its workers also becomes a dead letter.
                claim = await self._move(router, replace(entry, attempts=entry.attempts + 1), CLAIM_SECONDS)
                await self._run(router, claim, handler)
        except Conflict:  # Another worker has claimed the job first, or has taken it over.
            self._window = min(WINDOW_JOBS_MAX, self._window * 4)
        else:
            self._window = max(1, self._window * 0.9)
        return True

    async def wait_until_due(self, router: Router) -> None:
        # The watch opens before the scan, so that it sees every entry that the scan misses.
        async with router.watch(prefix=self.schedule) as changes:
            page = await router.scan_page(prefix=self.schedule, limit=1, whole=False)
            first = min([self._key(IDLE_SECONDS_MAX, ""), *(item.key for item in page.items)])
            while (seconds := int(first.split(b"/")[-2]) / 1e9 - time.time()) > 0:
                if (change := await changes.next(seconds)) is None:
                    return
                if change.value is not None:
                    first = min(first, change.key)

    async def _run(self, router: Router, claim: Entry, handler: Handler) -> None:
        payload_key = self.payloads + claim.job_id
        if (payload := await router.get(payload_key)) is None:
            await router.batch([claim.deletion()])  # Somebody has cancelled the job by deleting its payload.
            return
        task = asyncio.ensure_future(handler(Job(claim.job_id, payload, claim.attempts)))
        try:
            while not (await asyncio.wait([task], timeout=CLAIM_SECONDS / 3))[0]:
                claim = await self._move(router, claim, CLAIM_SECONDS)
        finally:
            task.cancel()
        try:
            await router.batch([claim.deletion(), Delete(payload_key), *task.result()])
        except Exception as error:  # A handler may raise anything, and the cluster may refuse its writes.
            await self._fail(router, claim, repr(error))

    async def _fail(self, router: Router, claim: Entry, reason: str) -> None:
        if claim.attempts >= ATTEMPTS_MAX:
            await router.batch([claim.deletion(), Put(self.dead + claim.job_id, reason[:1000].encode())])
        else:
            await self._move(router, claim, min(BACKOFF_SECONDS_MAX, BACKOFF_SECONDS * 2 ** (claim.attempts - 1)))
        log.warning("attempt %d of job %s failed: %s", claim.attempts, claim.job_id, reason)

    async def _move(self, router: Router, entry: Entry, delay_seconds: float) -> Entry:
        key = self._key(delay_seconds, entry.job_id)
        _, revision = await router.batch([entry.deletion(), Put(key, b"%d" % entry.attempts)])
        return Entry(key, revision, entry.attempts)

    def _key(self, delay_seconds: float, job_id: str) -> bytes:
        """The time has a fixed width, so that the order of the keys is that of their times."""
        return f"{self.schedule}{time.time_ns() + round(delay_seconds * 1e9):020}/{job_id}".encode()


async def shout(job: Job, seconds: float) -> list[Put]:
    """An example of a handler."""
    print("started", job.payload.decode(), flush=True)
    await asyncio.sleep(seconds)
    if job.payload == b"fail":
        raise ValueError("this job always fails")
    return [Put(f"results/{job.id}", job.payload.upper())]


async def submit_texts(router: Router, texts: list[str], delay_seconds: float) -> None:
    async def submit(transaction: Transaction) -> list[str]:
        # A real program also writes its own keys here, such as the order that the job is to ship.
        return [Queue().submit(transaction, text.encode(), delay_seconds) for text in texts]

    print(*await router.transact(submit), sep="\n")


async def main(arguments: list[str]) -> None:
    if not arguments:
        sys.exit(__doc__)
    async with open_router(timeout_seconds=60) as router:
        match arguments:
            case ["work", *seconds] if len(seconds) <= 1:
                duration = float(seconds[0]) if seconds else 1
                await Queue().work(router, lambda job: shout(job, duration))
            case ["submit", *texts] if texts:
                await submit_texts(router, texts, 0)
            case ["later", delay, *texts] if texts:
                await submit_texts(router, texts, float(delay))
            case ["revive", job_id]:
                await Queue().revive(router, job_id)
            case _:
                sys.exit(__doc__)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(sys.argv[1:]))
