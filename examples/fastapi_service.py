"""A FastAPI service whose workers share feature flags, a rate limit and a job that only one of them runs.

With ``shardraft dev`` running, or SHARDRAFT_ENDPOINT set::

    pip install fastapi uvicorn
    uvicorn --app-dir examples fastapi_service:app --workers 3

    shardraft put '{flags}/shout' true
    curl localhost:8000/greet/Ada
    shardraft get '{report}/latest'
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from fastapi import Depends, FastAPI, HTTPException, Request

from shardraft_router import ShardraftError, Stale, open_router

REQUESTS_PER_MINUTE = 10
REPORT_SECONDS = 1
OUTAGE_SECONDS = 3
COUNT_TIMEOUT_SECONDS = 0.2  # Short, because requests wait for their counters until an outage is noticed.

router = open_router()
flags = router.bucket("{flags}/").open_replica(Stale())  # In memory, so it answers during an outage.


async def report_forever() -> None:
    """Every worker runs this. One holds the lock, and another takes over when that one stops."""
    while True:
        try:
            async with router.lock("report") as lease:
                while True:
                    greetings = int(await router.get("greetings") or 0)
                    await lease.put("{report}/latest", b"%d greetings so far" % greetings)
                    await asyncio.sleep(REPORT_SECONDS)
        except ShardraftError as error:
            logging.getLogger(__name__).warning("the report job restarts: %s", error)
            await asyncio.sleep(REPORT_SECONDS)


@contextlib.asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    # The job ends before the router closes, so that it can release its lock.
    async with router, flags, asyncio.TaskGroup() as tasks:
        job = tasks.create_task(report_forever())
        yield
        job.cancel()


async def count(key: str, ttl_seconds: float | None = None) -> int:
    """Add to a counter. In an outage, which makes the replica's age grow, requests are served without counting."""
    if flags.age_seconds is not None and flags.age_seconds < OUTAGE_SECONDS:
        with contextlib.suppress(ShardraftError):
            return await router.add(key, ttl_seconds=ttl_seconds, timeout_seconds=COUNT_TIMEOUT_SECONDS)
    return 0


async def rate_limit(request: Request) -> None:
    """A caller's first request creates its counter, which expires a minute later."""
    caller = request.client.host if request.client else "unknown"
    if await count(f"rate/{caller}", ttl_seconds=60) > REQUESTS_PER_MINUTE:
        raise HTTPException(429, "too many requests", headers={"Retry-After": "60"})


app = FastAPI(lifespan=lifespan)


@app.get("/greet/{name}", dependencies=[Depends(rate_limit)])
async def greet(name: str) -> str:
    await count("greetings")
    return f"HELLO, {name.upper()}!" if await flags.get("shout") else f"Hello, {name}"
