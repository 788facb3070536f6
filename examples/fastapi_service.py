"""A FastAPI service whose workers share feature flags, a rate limit and a job that only one of them runs.

With ``shardraft dev`` running, or SHARDRAFT_ENDPOINT set::

    pip install fastapi
    uvicorn --app-dir examples fastapi_service:app --workers 3

    shardraft put flags/shout true
    curl localhost:8000/greet/Ada
    shardraft get '{report}/latest'
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from fastapi import Depends, FastAPI, HTTPException, Request

from shardraft_router import Bounded, ShardraftError, open_router

REQUESTS_PER_MINUTE = 10
REPORT_SECONDS = 1

router = open_router()
flags = router.bucket("flags/")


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
    async with router, asyncio.TaskGroup() as tasks:
        job = tasks.create_task(report_forever())
        yield
        job.cancel()


async def rate_limit(request: Request) -> None:
    """A caller's first request creates its counter, which expires a minute later."""
    caller = request.client.host if request.client else "unknown"
    if await router.add(f"rate/{caller}", ttl_seconds=60) > REQUESTS_PER_MINUTE:
        raise HTTPException(429, "too many requests", headers={"Retry-After": "60"})


app = FastAPI(lifespan=lifespan)


@app.get("/greet/{name}", dependencies=[Depends(rate_limit)])
async def greet(name: str) -> str:
    await router.add("greetings")
    shout = await flags.read("shout", Bounded(1))  # Any replica may answer, at most one second behind.
    return f"HELLO, {name.upper()}!" if shout.value else f"Hello, {name}"
