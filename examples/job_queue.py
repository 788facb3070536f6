"""A job queue: each job is finished exactly once, even if workers and hosts crash.

    python examples/job_queue.py work [SECONDS]      # the duration of a job, 1 by default; start several workers
    python examples/job_queue.py submit TEXT...
    shardraft scan '{jobs}/done/'

All commands use the cluster that SHARDRAFT_ENDPOINT names, or that of ``shardraft dev``. A worker claims a job with a
key that has a TTL, and renews the key while it works. If the worker crashes, its claim expires and another worker takes
over. So a job may *run* twice, but only the worker that still holds the claim can store a result.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

from shardraft_router import Change, Conflict, Delete, Keep, Put, Router, Transaction, open_router

LAST = b"{jobs}/last"
OPEN = b"{jobs}/open/"
JOBS = OPEN + b"job/"
CLAIMS = OPEN + b"claim/"
DONE = b"{jobs}/done/"
CLAIM_SECONDS = 5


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


async def work(router: Router, seconds: float) -> None:
    known: dict[bytes, Change] = {}
    async with router.follow(prefix=OPEN, outage_seconds_max=None) as changes:
        # Whether an attempt succeeds or conflicts, some key changes, and that change triggers the next attempt.
        async for first in changes:
            for change in [first, *changes.take()]:
                known[change.key] = change
                if change.value is None:
                    del known[change.key]
            free = [key for key in known if key.startswith(JOBS) and key.replace(JOBS, CLAIMS) not in known]
            if free:
                with contextlib.suppress(Conflict):
                    await run_job(router, known[min(free)], seconds)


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
