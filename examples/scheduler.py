"""A scheduler that uses leader election, so that only one of its instances is active.

    python examples/scheduler.py [HOST:PORT] NAME [TTL_SECONDS]

Without an address, it uses the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of
``shardraft dev``.

Start it in several terminals and kill the instance that prints: another takes over with the next number. No number is
skipped or repeated, because a job and the job counter are written atomically, and only by the current leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

from shardraft_router import DeadlineExceeded, Lease, LeaseLost, Put, Router, SessionExpired, open_router

LAST = b"{scheduler}/last"
EVERY_SECONDS = 0.5


async def schedule(router: Router, term: Lease, name: str) -> None:
    """Schedule jobs from where the previous leader stopped. This is cancelled as soon as the lease may be lost."""
    number = int(await router.get(LAST) or b"0")
    while True:
        number += 1
        job = Put(b"{scheduler}/jobs/%09d" % number, name.encode(), if_absent=True, ttl_seconds=3600)
        await term.batch([job, Put(LAST, b"%d" % number)])
        print(f"{name} scheduled job {number} in term {term.fencing}", flush=True)
        await asyncio.sleep(EVERY_SECONDS)


async def main(endpoints: str | None, name: str, ttl_seconds: float) -> None:
    async with open_router(endpoints) as router:
        while True:
            try:
                async with router.election(b"scheduler", name=name.encode(), ttl_seconds=ttl_seconds) as term:
                    await schedule(router, term, name)
            except (LeaseLost, DeadlineExceeded, SessionExpired) as error:
                print(f"{name} stands again: {error}", file=sys.stderr)


if __name__ == "__main__":
    arguments = sys.argv[1:]
    endpoints = arguments.pop(0) if arguments and ":" in arguments[0] else None
    if len(arguments) not in (1, 2):
        sys.exit("usage: python examples/scheduler.py [HOST:PORT,...] NAME [TTL_SECONDS]")
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main(endpoints, arguments[0], float(arguments[1]) if len(arguments) == 2 else 5.0))
