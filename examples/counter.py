"""A counter that many tasks increment at once, with compare-and-set, on asyncio.

    python examples/counter.py [HOST:PORT]

Without an address, it uses the cluster that SHARDRAFT_ENDPOINT or SHARDRAFT_CERTIFICATES selects, or else that of
``shardraft dev``.

Each task reads the counter with its revision, and writes it back only if it has not changed since. Even if hosts fail,
no increment is lost or duplicated: the router retries, and a write is never applied twice.
"""

from __future__ import annotations

import asyncio
import sys

from shardraft_router import Conflict, Router, open_router

KEY = b"examples/counter"
TASKS = 8
INCREMENTS = 25


async def increment(router: Router) -> int:
    """Add one to the counter, and return the number of attempts."""
    attempts = 1
    while True:
        reading = await router.read(KEY)
        value = int(reading.value or b"0") + 1
        try:
            await router.put(KEY, b"%d" % value, if_unchanged=reading)
        except Conflict:
            attempts += 1
        else:
            return attempts


async def main(endpoints: str | None = None) -> None:
    async with open_router(endpoints) as router:
        before = int(await router.get(KEY) or b"0")

        async def work() -> int:
            return sum([await increment(router) for _ in range(INCREMENTS)])

        attempts = sum(await asyncio.gather(*(work() for _ in range(TASKS))))
        after = int(await router.get(KEY) or b"0")
    print(f"{after - before} increments in {attempts} attempts: {before} -> {after}")
    assert after - before == TASKS * INCREMENTS


if __name__ == "__main__":
    if len(sys.argv) > 2:
        sys.exit("usage: python examples/counter.py [HOST:PORT,...]")
    asyncio.run(main(*sys.argv[1:]))
