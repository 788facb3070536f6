"""A job queue: each job is finished exactly once, even if workers and hosts crash.

    python examples/job_queue.py work [SECONDS]      # the duration of a job, 1 by default; start several workers
    python examples/job_queue.py submit TEXT...
    shardraft scan '{jobs}/done/'

All commands use the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of
``shardraft dev``. A worker claims a job with a key that has a TTL, and renews the key while it works. If the worker
crashes, its claim expires and another worker takes over. So a job may *run* twice, but only the worker that still holds
the claim can store a result.

If all workers tried to claim the oldest job, all but one would fail each time. So a worker picks at random from a
window of the oldest free jobs. The window grows after a conflict, and shrinks back to one job while claims succeed.
It ends at most WINDOW_JOBS_MAX job numbers after the oldest free job, so newer jobs cannot starve that job.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import itertools
import random
import sys

from shardraft_router import Change, Conflict, Delete, Keep, Put, Router, Transaction, open_router

LAST = b"{jobs}/last"
OPEN = b"{jobs}/open/"
JOBS = OPEN + b"job/"
CLAIMS = OPEN + b"claim/"
DONE = b"{jobs}/done/"
CLAIM_SECONDS = 5
WINDOW_JOBS_MAX = 128


async def submit(router: Router, texts: list[str]) -> None:
    async def append(transaction: Transaction) -> None:
        last = int(await transaction.get(LAST) or b"0")
        for number, text in enumerate(texts, last + 1):
            transaction.put(JOBS + b"%08d" % number, text.encode())
        transaction.put(LAST, b"%d" % (last + len(texts)))

    await router.transact(append)


async def perform(text: bytes, seconds: float) -> bytes:
    """Simulate the work of a job."""
    await asyncio.sleep(seconds)
    return text.upper()


async def run_job(router: Router, job: Change, seconds: float) -> None:
    """Claim a job, run it and store its result.

    Raises ``Conflict`` if another worker claimed the job first, or has taken it over.
    """
    name = job.key.removeprefix(JOBS)
    claim = Put(CLAIMS + name, b"", if_absent=True, ttl_seconds=CLAIM_SECONDS)
    claimed, _ = await router.batch([claim, Keep(job.key, if_unchanged=job)])
    print("started", int(name), flush=True)
    task = asyncio.create_task(perform(job.value or b"", seconds))
    try:
        while not (await asyncio.wait([task], timeout=CLAIM_SECONDS / 3))[0]:
            await router.keep(claim.key, CLAIM_SECONDS, if_revision=claimed)
    finally:
        task.cancel()
    await router.batch([Delete(job.key), Delete(claim.key, if_revision=claimed), Put(DONE + name, task.result())])
    print("finished", int(name), flush=True)


class Backlog:
    """The open jobs and their claims, by job number. No method's cost depends much on how many there are."""

    def __init__(self) -> None:
        self.jobs: dict[int, Change] = {}
        self._claimed: set[int] = set()
        self._oldest: list[int] = []
        """A heap with the number of every free job. Other numbers are dropped when they reach its top."""

    def apply(self, change: Change) -> None:
        number, is_claim = int(change.key.rpartition(b"/")[2]), change.key.startswith(CLAIMS)
        if is_claim and change.value is None:
            self._claimed.discard(number)
        elif is_claim:
            self._claimed.add(number)
        elif change.value is None:
            self.jobs.pop(number, None)
        else:
            self.jobs[number] = change
        if self._is_free(number):
            heapq.heappush(self._oldest, number)

    def choose(self, window: int) -> int | None:
        """Return one of the ``window`` oldest free jobs, or None if no job is free."""
        while self._oldest and not self._is_free(self._oldest[0]):
            heapq.heappop(self._oldest)
        if not self._oldest:
            return None
        free = filter(self._is_free, range(self._oldest[0], self._oldest[0] + WINDOW_JOBS_MAX))
        return random.choice(list(itertools.islice(free, window)))

    def _is_free(self, number: int) -> bool:
        return number in self.jobs and number not in self._claimed


async def work(router: Router, seconds: float) -> None:
    backlog, window = Backlog(), 1.0
    async with router.follow(prefix=OPEN, outage_seconds_max=None) as changes:
        # Whether an attempt succeeds or conflicts, some key changes, and that change triggers the next attempt.
        async for first in changes:
            for change in [first, *changes.take()]:
                backlog.apply(change)
            if (number := backlog.choose(int(window))) is None:
                continue
            try:
                await run_job(router, backlog.jobs[number], seconds)
            except Conflict:
                window = min(WINDOW_JOBS_MAX, window * 4)
            else:
                window = max(1, window * 0.9)
                del backlog.jobs[number]  # The job must not look free until the watch reports its deletion.


async def main(arguments: list[str]) -> None:
    match arguments:
        case ["work", *seconds] if len(seconds) <= 1:
            async with open_router(timeout_seconds=60) as router:
                await work(router, float(seconds[0]) if seconds else 1)
        case ["submit", *texts] if texts:
            async with open_router(timeout_seconds=60) as router:
                await submit(router, texts)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(sys.argv[1:]))
